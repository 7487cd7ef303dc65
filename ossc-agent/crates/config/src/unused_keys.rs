//! Removes the keys of the configuration file that are not meant for this load.
//!
//! These are the placeholders of `packaging/examples/config.json`, which packages have installed as the default file, and under
//! `run` the settings of the model that the node's service loads. `merge` and `resolve` call this.

use super::lenient::is_same_key;
use ossc_base::Json;

/// Values of the example.
const EXAMPLE_SOURCE: &str = "oss://BUCKET/PREFIX/";
const EXAMPLE_ENDPOINT: &str = "https://oss-REGION-internal.aliyuncs.com";
const EXAMPLE_MODEL_DIR: &str = "/srv/model";
/// Keys that describe the machine and its network, and no model.
const MACHINE_KEYS: [&str; 5] = ["originProxy", "caFile", "sources", "bandwidthLimit", "stateDir"];

/// Removes the placeholders of the example. Its model directory stays for a bucket, which has no default directory.
pub(super) fn remove_placeholders(file: &mut Json, is_for_hub: bool) {
    let Json::Object(entries) = file else { return };
    let mut remove = |key, value| {
        let is_placeholder = |(known, found): &mut (String, Json)| {
            is_same_key("", known, key) && found.as_str() == Some(value)
        };
        entries.extract_if(.., is_placeholder).count() > 0
    };
    remove("endpoint", EXAMPLE_ENDPOINT);
    if remove("ossPath", EXAMPLE_SOURCE) && is_for_hub {
        remove("modelDir", EXAMPLE_MODEL_DIR);
    }
}

/// Removes all that belongs to the load of the file's own model, such as its directory, patterns, ports and log.
pub(super) fn keep_machine_keys(file: &mut Json) {
    if let Json::Object(entries) = file {
        entries.retain(|(key, _)| MACHINE_KEYS.iter().any(|known| is_same_key("", key, known)));
    }
}
