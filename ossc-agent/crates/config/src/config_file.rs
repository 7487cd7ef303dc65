//! Reads the JSON configuration file, and edits its keys in memory.
//!
//! The file is refused if an untrusted user could have written it. Before the JSON is turned into settings, the caller
//! can set and remove keys with the functions here. The file on the disk never changes.
//!
//! The module `keys` knows the keys, and the module `merge` turns their values into settings.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::geteuid;
use serde_json::Value;
use zeroize::Zeroizing;

use super::Error;
use super::keys::{self, Object};
use ossc_base::Json;
use ossc_base::text::{self, unquote};
use ossc_sys::small_file;

/// The size limit of the configuration file. No real configuration file is larger.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// Write permission of others (inode(7)).
const WORLD_WRITABLE: u32 = 0o002;
/// The placeholder values in `packaging/examples/config.json`.
///
/// Some packages of ossc installed this example as the default configuration file. A user may never have edited the
/// file, so these values must not count as settings.
const EXAMPLE_SOURCE: &str = "oss://BUCKET/PREFIX/";
const EXAMPLE_ENDPOINT: &str = "https://oss-REGION-internal.aliyuncs.com";
const EXAMPLE_MODEL_DIR: &str = "/srv/model";
/// The keys that describe the machine and its network, and do not depend on a model.
const MACHINE_KEYS: [&str; 6] = ["originProxy", "caFile", "nics", "bandwidthLimit", "stateDir", "diskCopy"];

/// Reads and parses the file.
pub(super) fn read(path: &Path) -> Result<Object, Error> {
    parse(&read_trusted(path)?).map_err(|problem| Error::Invalid { path: path.to_owned(), problem })
}

/// Reads a file of settings. It decides where root writes files and which servers root connects to, so it is refused
/// if another user can change it.
pub(super) fn read_trusted(path: &Path) -> Result<Zeroizing<String>, Error> {
    let fail = |source| Error::Read { path: path.to_owned(), source };
    let file = std::fs::File::open(path).map_err(fail)?;
    let metadata = file.metadata().map_err(fail)?;

    let untrusted = |problem| Err(Error::Untrusted { path: path.to_owned(), problem });
    if metadata.uid() != 0 && metadata.uid() != geteuid().as_raw() {
        return untrusted("it belongs to another user");
    }
    if metadata.mode() & WORLD_WRITABLE != 0 {
        return untrusted("every user can write to it");
    }

    let size = metadata.len();
    if size > MAX_FILE_BYTES {
        return Err(Error::TooLarge { path: path.to_owned(), size });
    }
    let bytes = small_file::read_open(&file, MAX_FILE_BYTES).map_err(fail)?;

    let invalid = |problem| Error::Invalid { path: path.to_owned(), problem };
    let text = text::decode(&bytes).map_err(|error| invalid(error.to_string()))?;
    Ok(text.into_owned().into())
}

/// Parses the text of a configuration file. An empty file is valid, and has no settings.
pub(super) fn parse(text: &str) -> Result<Object, String> {
    let json = Json::parse(text).map_err(|error| format!("it is not valid JSON: {error}"))?;
    from_json(&json)
}

/// Checks the form and the keys of a parsed file.
pub(super) fn from_json(json: &Value) -> Result<Object, String> {
    let mut file = match json {
        Value::Null => Object::new(),
        Value::Object(entries) => entries.clone(),
        _ => return Err("it is no JSON object; hint: write the settings in braces".to_owned()),
    };

    keys::check_spelling(&file)?;
    tidy(&mut file);
    Ok(file)
}

/// Removes the blanks and quotes around values, and then the keys without a value. The Connector's files have an empty
/// string for a setting that is not used.
fn tidy(object: &mut Object) {
    for value in object.values_mut() {
        match value {
            Value::String(text) => *text = unquote(text).to_owned(),
            Value::Object(section) => tidy(section),
            _ => {}
        }
    }
    object.retain(|_, value| !value.is_null() && value.as_str() != Some(""));
}

/// Removes the placeholder values of the example file.
///
/// `is_for_hub` means that the model comes from a model hub such as Hugging Face. Only then is the example's `modelDir`
/// removed too, so that the model goes into the hub's cache. A model from a bucket has no default directory, and needs
/// the example's `modelDir`.
pub(super) fn remove_placeholders(file: &mut Object, is_for_hub: bool) {
    // Removes `key` if it has exactly this value, and returns whether it did.
    let mut remove = |key: &str, value: &str| {
        file.get(key).and_then(Value::as_str) == Some(value) && file.remove(key).is_some()
    };

    remove("endpoint", EXAMPLE_ENDPOINT);
    let had_example_source = remove(keys::OSS_PATH, EXAMPLE_SOURCE);
    if had_example_source && is_for_hub {
        remove("modelDir", EXAMPLE_MODEL_DIR);
    }
}

/// Keeps only the keys that describe the machine. This removes the settings for the model that the file names, such as
/// its directory, patterns, ports and log.
pub(super) fn keep_machine_keys(file: &mut Object) {
    file.retain(|key, _| MACHINE_KEYS.contains(&key.as_str()));
}

/// Removes a key and returns its value. `name` is `key` or `section.key`.
pub(super) fn take(file: &mut Object, name: &str) -> Option<Value> {
    match name.split_once('.') {
        Some((section, key)) => file.get_mut(section)?.as_object_mut()?.remove(key),
        None => file.remove(name),
    }
}

/// Sets a key, and replaces any earlier value. `name` is `key` or `section.key`. A missing section is created.
pub(super) fn set(file: &mut Object, name: &str, value: Value) {
    let Some((section, key)) = name.split_once('.') else {
        file.insert(name.to_owned(), value);
        return;
    };

    // A section that is no object stays as it is, so that it is reported.
    if let Value::Object(entries) = file.entry(section).or_insert(Object::new().into()) {
        entries.insert(key.to_owned(), value);
    }
}
