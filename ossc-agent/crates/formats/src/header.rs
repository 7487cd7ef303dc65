//! Finds the length of a model file's metadata header from its first bytes.
//!
//! The header describes the file's tensors, and an inference engine reads it before any tensor. So ossc downloads the
//! headers before other data, and needs to know where each header ends. This module can also list the tensors.
//!
//! Two formats are supported. GGUF is detected by its magic number, and safetensors by the file name and the first
//! bytes. The parser never panics on invalid input. Its running time is limited by the length of the input, even if the
//! header claims billions of entries.
//!
//! Formats: <https://github.com/ggml-org/ggml/blob/master/docs/gguf.md>,
//! <https://github.com/huggingface/safetensors#format>.

use std::collections::HashMap;

/// Why the length of the header cannot be determined from the first bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderError {
    /// The header is longer than the given bytes. The caller should call again with at least this many bytes from the
    /// start of the file.
    NeedMore(u64),
    /// The format is unknown, or the header is invalid.
    Unknown,
}

// The file name extensions of the supported formats.
const SAFETENSORS: &str = ".safetensors";
const GGUF: &str = ".gguf";
/// Longest accepted header, in bytes. Real headers stay below 20 MB. Headers are downloaded before other data. So
/// without this limit, an invalid length could move a whole file to the front of the downloads.
const MAX_HEADER: u64 = 256 << 20;
/// Longest accepted JSON in a safetensors header, in bytes. The safetensors library has the same limit
/// (`MAX_HEADER_SIZE`).
const MAX_SAFETENSORS: u64 = 100_000_000;
/// The alignment of tensor data in bytes, if a GGUF file does not set the key `general.alignment` (gguf.md).
const GGUF_ALIGNMENT: u64 = 32;
/// Deepest accepted nesting of GGUF arrays. llama.cpp does not read nested arrays at all.
const MAX_DEPTH: u32 = 4;
/// Largest accepted number of dimensions of a GGUF tensor. ggml itself supports 4 (`GGML_MAX_DIMS`), but the format
/// allows more.
const MAX_DIMENSIONS: u32 = 16;

/// Whether the file name ends with the extension of a format whose header this module reads.
#[must_use]
pub fn has_known_header(name: &str) -> bool {
    [SAFETENSORS, GGUF].iter().any(|suffix| name.ends_with(suffix))
}

/// Recognizes a format of weights by a file's first bytes, and returns the usual extension of that format.
#[must_use]
pub fn suffix_of_format(first_bytes: &[u8]) -> Option<&'static str> {
    match first_bytes {
        [b'G', b'G', b'U', b'F', ..] => Some(GGUF),
        // The file begins with the length of its header, as a little-endian 64-bit number whose upper half is zero. The
        // header's JSON follows.
        [_, _, _, _, 0, 0, 0, 0, b'{', b'"', ..] => Some(SAFETENSORS),
        _ => None,
    }
}

/// The length in bytes of the header of file `name`, whose first bytes are `prefix`.
///
/// # Errors
/// If `prefix` is too short to tell, or is no valid header.
pub fn header_len(name: &str, prefix: &[u8]) -> Result<u64, HeaderError> {
    parse(name, &mut Cursor::new(prefix))
}

/// Returns the smallest size in bytes that file `name` can have according to its header.
///
/// The file must reach the end of its last tensor. If that tensor's type is unknown, its length is unknown too, and
/// the file only needs to reach the tensor's start.
///
/// # Errors
/// If `prefix` does not contain a complete and valid header.
pub fn min_file_len(name: &str, prefix: &[u8]) -> Result<u64, HeaderError> {
    let (header, tensors) = header_and_tensors(name, prefix)?;

    // A safetensors file without tensors consists of just its header. A GGUF file without tensors can be shorter than
    // `header`, because `header` includes padding that such a file may omit. So no minimum is enforced for GGUF.
    let len_without_tensors = if name.ends_with(SAFETENSORS) { header } else { 0 };
    Ok(tensors.iter().map(|tensor| tensor.end).max().unwrap_or(len_without_tensors))
}

/// A tensor of a file.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
pub struct Tensor {
    /// Offset of its first byte in the file.
    pub start: u64,
    /// Offset just past its last byte. Equals `start` if the tensor's type is unknown.
    pub end: u64,
    /// Its name, with invalid UTF-8 replaced.
    pub name: String,
}

/// The length of the header of file `name`, and its tensors in the order of their offsets.
///
/// # Errors
/// If `prefix` does not contain a complete and valid header.
pub fn header_and_tensors(name: &str, prefix: &[u8]) -> Result<(u64, Vec<Tensor>), HeaderError> {
    let mut cursor = Cursor::new(prefix);
    let header = parse(name, &mut cursor)?;
    let mut tensors = if name.ends_with(SAFETENSORS) { safetensors_tensors(prefix)? } else { cursor.tensors };

    // Both formats count offsets from the end of the header.
    for tensor in &mut tensors {
        tensor.start = tensor.start.saturating_add(header);
        tensor.end = tensor.end.saturating_add(header);
    }

    tensors.sort();
    Ok((header, tensors))
}

/// Parses the tensors in the JSON of a safetensors header. Their offsets count from the end of the header.
fn safetensors_tensors(prefix: &[u8]) -> Result<Vec<Tensor>, HeaderError> {
    #[derive(serde::Deserialize)]
    struct Entry {
        /// The start and the end of the tensor. The entry `__metadata__` is no tensor, and lacks this field.
        data_offsets: Option<(u64, u64)>,
    }

    // The file starts with the length of the JSON, followed by the JSON itself. `string` reads both.
    let json = Cursor::new(prefix).string()?;
    let entries: HashMap<String, Entry> = serde_json::from_slice(json).map_err(|_| HeaderError::Unknown)?;

    let mut tensors = Vec::new();
    for (name, entry) in entries {
        if let Some((start, end)) = entry.data_offsets {
            tensors.push(Tensor { start, end, name });
        }
    }
    Ok(tensors)
}

/// Returns the length of the header, and leaves the cursor after the last byte that was parsed.
fn parse(name: &str, cursor: &mut Cursor<'_>) -> Result<u64, HeaderError> {
    let has_gguf_magic = cursor.bytes.starts_with(b"GGUF");
    // With fewer than 4 bytes, the magic number cannot be checked. The file name then decides, and the GGUF parser asks
    // for more bytes.
    let is_too_short_for_magic = cursor.bytes.len() < 4;
    let parsed = if name.ends_with(SAFETENSORS) {
        safetensors(cursor)
    } else if has_gguf_magic || (is_too_short_for_magic && name.ends_with(GGUF)) {
        gguf(cursor)
    } else {
        Err(HeaderError::Unknown)
    };

    match parsed {
        Ok(len) if len > MAX_HEADER => Err(HeaderError::Unknown),
        Err(HeaderError::NeedMore(at_least)) if at_least > MAX_HEADER => Err(HeaderError::Unknown),
        _ => parsed,
    }
}

/// A read position in the input. Reading past the end fails with `NeedMore` and the input length needed to continue.
struct Cursor<'a> {
    /// The part of the input that was not read yet. It starts at the offset `at`.
    bytes: &'a [u8],
    at: u64,
    /// The GGUF tensors that were parsed so far. Their offsets count from the end of the header.
    tensors: Vec<Tensor>,
}

impl<'a> Cursor<'a> {
    fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, at: 0, tensors: Vec::new() }
    }

    fn take(&mut self, len: u64) -> Result<&'a [u8], HeaderError> {
        self.require(1, len)?;
        self.at += len;
        let len = usize::try_from(len).map_err(|_| HeaderError::Unknown)?;
        self.bytes.split_off(..len).ok_or(HeaderError::Unknown)
    }

    fn u32(&mut self) -> Result<u32, HeaderError> {
        let bytes = self.take(4)?;
        bytes.try_into().map(u32::from_le_bytes).map_err(|_| HeaderError::Unknown)
    }

    fn u64(&mut self) -> Result<u64, HeaderError> {
        let bytes = self.take(8)?;
        bytes.try_into().map(u64::from_le_bytes).map_err(|_| HeaderError::Unknown)
    }

    /// Reads a length of 8 bytes, and then that many bytes. GGUF strings and the JSON of safetensors have this layout.
    fn string(&mut self) -> Result<&'a [u8], HeaderError> {
        let len = self.u64()?;
        self.take(len)
    }

    /// Checks that the rest of the input has room for `items` items of at least `min_len` bytes each. The position does
    /// not change. If the input is too short, the error asks for the bytes of all items at once, so that the caller
    /// need not retry for each item.
    fn require(&self, items: u64, min_len: u64) -> Result<(), HeaderError> {
        let end = items.checked_mul(min_len).and_then(|len| len.checked_add(self.at));
        let end = end.ok_or(HeaderError::Unknown)?;
        let needed_bytes = end - self.at;
        if needed_bytes > self.bytes.len() as u64 { Err(HeaderError::NeedMore(end)) } else { Ok(()) }
    }
}

/// Returns the length of a safetensors header, which consists of an 8-byte length and that many bytes of JSON.
///
/// The JSON is not parsed here. The function only checks that it begins with `{`.
fn safetensors(cursor: &mut Cursor<'_>) -> Result<u64, HeaderError> {
    let json_len = cursor.u64()?;
    let first_json_byte = cursor.take(1)?;
    if json_len > MAX_SAFETENSORS || first_json_byte != b"{" {
        return Err(HeaderError::Unknown);
    }
    Ok(8 + json_len)
}

/// Parses a GGUF header, and returns its length including the padding.
fn gguf(cursor: &mut Cursor<'_>) -> Result<u64, HeaderError> {
    let _magic = cursor.take(4)?;
    let version = cursor.u32()?;
    // Version 1 uses other integer sizes, and a big-endian file yields a huge version number. Neither kind of file is
    // in use.
    if !(2..=3).contains(&version) {
        return Err(HeaderError::Unknown);
    }

    let tensor_count = cursor.u64()?;
    let pair_count = cursor.u64()?;
    let alignment = parse_gguf_metadata(cursor, pair_count)?;

    // The header describes each tensor in a record, which gguf.md calls a tensor info. The shortest record has an empty
    // name (8 bytes), a dimension count (4), a type (4) and an offset (8).
    cursor.require(tensor_count, 8 + 4 + 4 + 8)?;
    for _ in 0..tensor_count {
        let tensor = gguf_tensor(cursor)?;
        cursor.tensors.push(tensor);
    }

    // The tensor data begins at the next multiple of the alignment.
    cursor.at.checked_next_multiple_of(alignment).ok_or(HeaderError::Unknown)
}

/// Parses all key-value pairs, and returns the alignment of the tensor data. The other values are skipped.
fn parse_gguf_metadata(cursor: &mut Cursor<'_>, pair_count: u64) -> Result<u64, HeaderError> {
    // A pair takes at least an empty key (8 bytes), a type (4) and a value of one byte.
    cursor.require(pair_count, 8 + 4 + 1)?;

    let mut alignment = GGUF_ALIGNMENT;
    for _ in 0..pair_count {
        let key = cursor.string()?;
        let kind = cursor.u32()?;
        if key == b"general.alignment" && kind == UINT32 {
            alignment = u64::from(cursor.u32()?);
        } else {
            let depth = 0;
            skip_value(cursor, kind, depth)?;
        }
    }
    Ok(alignment)
}

/// Parses the record that describes one tensor. The returned offsets count from the end of the header.
fn gguf_tensor(cursor: &mut Cursor<'_>) -> Result<Tensor, HeaderError> {
    let name = String::from_utf8_lossy(cursor.string()?).into_owned();

    let dimensions = cursor.u32()?;
    if dimensions > MAX_DIMENSIONS {
        return Err(HeaderError::Unknown);
    }
    let mut elements = 1u64;
    for _ in 0..dimensions {
        elements = elements.saturating_mul(cursor.u64()?);
    }

    let kind = cursor.u32()?;
    // The length of a tensor of unknown type cannot be computed, and is taken as 0.
    let len = match tensor_block(kind) {
        Some((block_elements, block_bytes)) => (elements / block_elements).saturating_mul(block_bytes),
        None => 0,
    };

    let start = cursor.u64()?;
    Ok(Tensor { start, end: start.saturating_add(len), name })
}

/// Returns the number of elements and the number of bytes in one quantization block of this tensor type.
///
/// A tensor is stored as a sequence of such blocks. The values are `GGML_QUANT_SIZES` in gguf-py's constants.py.
///
/// Returns `None` for unknown types, and on purpose for these:
/// - Type numbers above 39, whose meanings differ between forks of llama.cpp.
/// - `Q8_1`, whose size differs between versions of llama.cpp. Model files do not contain this type.
fn tensor_block(kind: u32) -> Option<(u64, u64)> {
    Some(match kind {
        24 => (1, 1),          // I8
        1 | 25 | 30 => (1, 2), // F16, I16, BF16
        0 | 26 => (1, 4),      // F32, I32
        27 | 28 => (1, 8),     // I64, F64
        39 => (32, 17),        // MXFP4
        2 | 20 => (32, 18),    // Q4_0, IQ4_NL
        3 => (32, 20),         // Q4_1
        6 => (32, 22),         // Q5_0
        7 => (32, 24),         // Q5_1
        8 => (32, 34),         // Q8_0
        19 => (256, 50),       // IQ1_S
        34 => (256, 54),       // TQ1_0
        29 => (256, 56),       // IQ1_M
        16 | 35 => (256, 66),  // IQ2_XXS, TQ2_0
        17 => (256, 74),       // IQ2_XS
        22 => (256, 82),       // IQ2_S
        10 => (256, 84),       // Q2_K
        18 => (256, 98),       // IQ3_XXS
        11 | 21 => (256, 110), // Q3_K, IQ3_S
        23 => (256, 136),      // IQ4_XS
        12 => (256, 144),      // Q4_K
        13 => (256, 176),      // Q5_K
        14 => (256, 210),      // Q6_K
        _ => return None,
    })
}

// The numbers of the metadata value types (gguf.md) that the parser treats specially.
const UINT32: u32 = 4;
const STRING: u32 = 8;
const ARRAY: u32 = 9;

/// Returns the size in bytes of a numeric metadata value. Returns `None` for strings, arrays and unknown types.
fn number_len(kind: u32) -> Option<u64> {
    match kind {
        // uint8, int8, bool
        0 | 1 | 7 => Some(1),
        // uint16, int16
        2 | 3 => Some(2),
        // uint32, int32, float32
        UINT32 | 5 | 6 => Some(4),
        // uint64, int64, float64
        10..=12 => Some(8),
        _ => None,
    }
}

/// Moves the cursor past a GGUF value of the type `kind`. `depth` is the number of arrays that enclose the value.
fn skip_value(cursor: &mut Cursor<'_>, kind: u32, depth: u32) -> Result<(), HeaderError> {
    if let Some(len) = number_len(kind) {
        cursor.take(len)?;
        return Ok(());
    }

    match kind {
        STRING => cursor.string().map(drop),
        ARRAY if depth < MAX_DEPTH => {
            let item_kind = cursor.u32()?;
            let count = cursor.u64()?;
            if let Some(len) = number_len(item_kind) {
                let len = count.checked_mul(len).ok_or(HeaderError::Unknown)?;
                return cursor.take(len).map(drop);
            }

            // The items are strings or arrays. Each item takes at least 8 bytes, because a string begins with its
            // length, and an array begins with its type and count.
            cursor.require(count, 8)?;
            for _ in 0..count {
                skip_value(cursor, item_kind, depth + 1)?;
            }
            Ok(())
        }
        _ => Err(HeaderError::Unknown),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn string(text: &str) -> Vec<u8> {
        [&(text.len() as u64).to_le_bytes(), text.as_bytes()].concat()
    }

    fn pair(key: &str, kind: u32, value: &[u8]) -> Vec<u8> {
        [&string(key), &kind.to_le_bytes()[..], value].concat()
    }

    fn array(kind: u32, items: &[Vec<u8>]) -> Vec<u8> {
        [&kind.to_le_bytes()[..], &(items.len() as u64).to_le_bytes(), &items.concat()].concat()
    }

    fn gguf_file(version: u32, pairs: &[Vec<u8>], tensors: &[Vec<u8>]) -> Vec<u8> {
        let counts = [tensors.len() as u64, pairs.len() as u64].map(u64::to_le_bytes);
        [b"GGUF", &version.to_le_bytes()[..], &counts.concat(), &pairs.concat(), &tensors.concat()].concat()
    }

    fn sample() -> Vec<u8> {
        let tensor = [&string("blk.0")[..], &2u32.to_le_bytes(), &[0; 16], &[0; 4], &[0; 8]].concat();
        let tokens: Vec<_> = ["<s>", "", "hello"].into_iter().map(string).collect();
        let nested = array(ARRAY, &[array(2, &[vec![1, 0]]), array(STRING, &[string("x")])]);
        gguf_file(
            3,
            &[
                pair("general.name", STRING, &string("tiny")),
                pair("general.alignment", UINT32, &64u32.to_le_bytes()),
                pair("tokens", ARRAY, &array(STRING, &tokens)),
                pair("scores", ARRAY, &array(6, &[vec![0; 4], vec![0; 4]])),
                pair("nested", ARRAY, &nested),
                pair("eps", 12, &[0; 8]),
            ],
            &[tensor.clone(), tensor],
        )
    }

    #[test]
    fn gguf_header_ends_at_the_aligned_end_of_the_tensor_infos() {
        let bytes = sample();
        let len = bytes.len() as u64;
        assert_eq!(header_len("m.gguf", &bytes), Ok(len.next_multiple_of(64)));
        let plain = gguf_file(2, &[pair("a", 0, &[1])], &[]);
        assert_eq!(header_len("blob", &plain), Ok((plain.len() as u64).next_multiple_of(32)));
    }

    #[test]
    fn truncated_header_needs_more_but_never_too_much() {
        let bytes = sample();
        for cut in 0..bytes.len() {
            match header_len("m.gguf", &bytes[..cut]) {
                Err(HeaderError::NeedMore(more)) => {
                    assert!((cut as u64 + 1..=bytes.len() as u64).contains(&more), "{cut}: {more}")
                }
                other => panic!("{cut}: {other:?}"),
            }
        }
    }

    #[test]
    fn invalid_headers_are_unknown() {
        let huge = [b"GGUF", &3u32.to_le_bytes()[..], &[0xff; 16]].concat();
        let deep = (0..6).fold(array(0, &[]), |inner, _| array(ARRAY, &[inner]));
        let json = |len: u64, first: u8| [&len.to_le_bytes()[..], &[first]].concat();
        for (name, bytes) in [
            ("m.gguf", b"GGML....".to_vec()),
            ("m.gguf", gguf_file(1, &[], &[])),
            ("m.gguf", gguf_file(3u32.swap_bytes(), &[], &[])),
            ("m.gguf", huge),
            ("m.gguf", gguf_file(3, &[pair("deep", ARRAY, &deep)], &[])),
            ("m.gguf", gguf_file(3, &[pair("odd", 99, &[0])], &[])),
            ("m.gguf", gguf_file(3, &[pair("general.alignment", UINT32, &[0; 4])], &[])),
            ("m.safetensors", json(MAX_SAFETENSORS + 1, b'{')),
            ("m.safetensors", json(100, b'[')),
            ("config.json", b"{}".to_vec()),
            ("m.bin", Vec::new()),
        ] {
            assert_eq!(header_len(name, &bytes), Err(HeaderError::Unknown), "{name} {bytes:?}");
        }
    }

    #[test]
    fn safetensors_header_is_its_length_field_and_json() {
        let bytes = [&200u64.to_le_bytes()[..], b"{"].concat();
        assert_eq!(header_len("m.safetensors", &bytes), Ok(208));
        assert_eq!(header_len("m.safetensors", &bytes[..8]), Err(HeaderError::NeedMore(9)));
        assert_eq!(header_len("m.safetensors", &[]), Err(HeaderError::NeedMore(8)));
    }

    #[test]
    fn a_header_tells_the_least_length_of_its_file() {
        let json = string(r#"{"__metadata__": {"format": "pt"}, "w": {"data_offsets": [0, 40]}}"#);
        let len = json.len() as u64;
        assert_eq!(min_file_len("m.safetensors", &json), Ok(len + 40));
        let tensor = Tensor { start: len, end: len + 40, name: "w".into() };
        assert_eq!(header_and_tensors("m.safetensors", &json), Ok((len, vec![tensor])));
        assert_eq!(min_file_len("m.safetensors", &json[..20]), Err(HeaderError::NeedMore(len)));
        assert_eq!(min_file_len("m.safetensors", &string("{no JSON")), Err(HeaderError::Unknown));
        let tensor = |kind: u32, offset: u64| {
            let shape = [512u64, 3].map(u64::to_le_bytes).concat();
            [&string("t")[..], &2u32.to_le_bytes(), &shape, &kind.to_le_bytes(), &offset.to_le_bytes()]
                .concat()
        };
        // F32, Q4_K, and an unknown type.
        for (kind, len) in [(0, 6144), (12, 864), (99, 0)] {
            let header = gguf_file(3, &[], &[tensor(kind, 6400), tensor(0, 0)]);
            assert_eq!(min_file_len("m.gguf", &header), Ok(128 + 6400 + len));
        }
        assert_eq!(min_file_len("m.gguf", &gguf_file(3, &[], &[])), Ok(0));
    }

    proptest! {
        #[test]
        fn any_bytes_give_an_answer(
            mut bytes in prop::collection::vec(any::<u8>(), 0..200), at in 0..200usize, value: u8, random: bool
        ) {
            if !random {
                bytes = sample();
                let at = at % bytes.len();
                bytes[at] = value;
            }
            let _answer = header_len("m.gguf", &bytes);
            if let Err(HeaderError::NeedMore(more)) = header_len("m.safetensors", &bytes) {
                prop_assert!(more > bytes.len() as u64);
            }
        }
    }
}
