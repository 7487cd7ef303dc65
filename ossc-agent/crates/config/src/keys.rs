//! Knows the keys of the configuration file, and finds those that name no setting.
//!
//! A key in a *section*, which is a nested object, is written here as `peers.listen`. An unknown key is no error,
//! because the file may have been written for the OSS Connector. But a setting in another spelling is one: the user
//! means that setting, and ignoring it could send requests past a proxy.

use std::sync::LazyLock;

use serde::de::value::Error;
use serde::de::{DeserializeOwned, Deserializer, Error as _, Visitor};

use super::peer_flags::PeerFlags;
use super::{Flags, PrefetchFlags};
use ossc_base::text::normalize_key;

/// The content of a configuration file.
pub(super) type Object = serde_json::Map<String, serde_json::Value>;

/// The second name of the key `from`, after the Connector's variable `OSS_PATH`.
pub(super) const OSS_PATH: &str = "ossPath";
const SECTIONS: [&str; 2] = ["peers", "prefetch"];

/// All keys, including the names of the sections.
pub(super) static KEYS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let mut keys = vec![OSS_PATH.to_owned()];
    keys.extend(fields_of::<Flags>().iter().map(|&key| key.to_owned()));
    keys.extend(fields_of::<PeerFlags>().iter().map(|key| format!("peers.{key}")));
    keys.extend(fields_of::<PrefetchFlags>().iter().map(|key| format!("prefetch.{key}")));
    keys
});

/// The keys of the file that name no setting.
pub(super) fn unknown(file: &Object) -> Vec<String> {
    let mut keys: Vec<String> = file.keys().cloned().collect();
    for section in SECTIONS {
        if let Some(entries) = file.get(section).and_then(|value| value.as_object()) {
            keys.extend(entries.keys().map(|key| format!("{section}.{key}")));
        }
    }

    keys.retain(|key| !KEYS.contains(key));
    keys
}

/// Refuses a key that stands for a setting, but would have no effect.
pub(super) fn check_spelling(file: &Object) -> Result<(), String> {
    if let Some((key, (section, name))) = file.keys().find_map(|key| Some((key, key.split_once('.')?)))
        && KEYS.contains(key)
    {
        return Err(format!("there is no key {key:?}; hint: write \"{section}\": {{\"{name}\": ...}}"));
    }

    for key in unknown(file) {
        let meant = if key == "sources" { Some("nics") } else { similar_to(&key) };
        if let Some(meant) = meant {
            return Err(format!("there is no key {key:?}; hint: write {meant:?}"));
        }
    }
    Ok(())
}

/// The key that a field of [`Flags`] sets, such as `warm` for `no_warm`, or `peers.listen` for `peers.peers_listen`.
pub(super) fn of_field(field: &str) -> Option<&'static str> {
    similar_to(&field.trim_start_matches("no_").replace(".peers_", "."))
}

/// The key that differs from `name` at most in letter case and separators.
fn similar_to(name: &str) -> Option<&'static str> {
    let name = normalize_key(name);
    KEYS.iter().map(String::as_str).find(|key| normalize_key(key) == name)
}

/// The keys of a struct, which its derived code passes to a deserializer.
fn fields_of<T: DeserializeOwned>() -> &'static [&'static str] {
    let mut fields: &[&str] = &[];
    T::deserialize(FieldRecorder(&mut fields)).ok();
    fields
}

struct FieldRecorder<'a>(&'a mut &'static [&'static str]);

impl<'de> Deserializer<'de> for FieldRecorder<'_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, _visitor: V) -> Result<V::Value, Error> {
        Err(Error::custom("there is no value"))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        *self.0 = fields;
        self.deserialize_any(visitor)
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
