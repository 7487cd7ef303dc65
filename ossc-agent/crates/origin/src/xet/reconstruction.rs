//! Parses and checks a reconstruction, which lists the terms of a file's range.
//!
//! Format: huggingface.co/docs/xet/download-protocol, version 2 of the API.

use std::collections::{BTreeMap, HashMap};
use std::ops::{Range, RangeInclusive};

use serde::Deserialize;

use super::xorb::{HEADER_BYTES, MAX_CHUNK_BYTES, MAX_XORB_BYTES};
use ossc_base::ByteRange;

/// Consecutive chunks of one xorb, which are consecutive bytes of a file.
#[derive(Debug, Clone)]
pub(crate) struct Term<A> {
    pub(crate) in_file: ByteRange,
    /// The xorb's address, and the range for which it is signed.
    pub(crate) address: A,
    pub(crate) in_xorb: ByteRange,
    /// The term's chunks among those of that range, which other terms may share.
    pub(crate) chunks: Range<u32>,
}

#[derive(Deserialize)]
struct Document<'a> {
    offset_into_first_range: u64,
    #[serde(borrow)]
    terms: Vec<ListedTerm<'a>>,
    xorbs: HashMap<&'a str, Box<[Fetch]>>,
}

#[derive(Deserialize)]
struct ListedTerm<'a> {
    hash: &'a str,
    unpacked_length: u32,
    range: Range<u32>,
}

#[derive(Deserialize)]
struct Fetch {
    url: String,
    ranges: Box<[SignedRange]>,
}

#[derive(Deserialize)]
struct SignedRange {
    chunks: Range<u32>,
    bytes: RangeInclusive<u32>,
}

/// Parses the terms that cover `wanted` of a file of `size` bytes, in order. `parse_url` checks each address.
pub(crate) fn parse<A: Clone>(
    body: &[u8],
    wanted: ByteRange,
    size: u64,
    parse_url: impl Fn(&str) -> Result<A, String>,
) -> Result<Vec<Term<A>>, String> {
    const WRONG: &str = "the reconstruction does not add up";
    // The parser's message may quote a signed address.
    let document: Document<'_> = serde_json::from_slice(body).map_err(|_| "it is not a reconstruction")?;

    let mut signed = BTreeMap::new();
    for (hash, fetches) in &document.xorbs {
        for Fetch { url, ranges } in fetches {
            let address = parse_url(url)?;
            signed.extend(ranges.iter().map(|range| ((*hash, range.chunks.start), (address.clone(), range))));
        }
    }

    let mut end = wanted.start().checked_sub(document.offset_into_first_range).ok_or(WRONG)?;
    let term = |ListedTerm { hash, unpacked_length, range }: &ListedTerm<'_>| {
        let (_, (address, SignedRange { chunks, bytes })) =
            signed.range((*hash, 0)..=(*hash, range.start)).next_back()?;
        let packed = u64::from(bytes.end().checked_sub(*bytes.start())?) + 1;
        let in_file = ByteRange::at(end, (*unpacked_length).into());
        end = in_file.end();

        let is_valid = range.end <= chunks.end
            && (1..=range.len() * MAX_CHUNK_BYTES).contains(&(*unpacked_length as usize))
            && ((chunks.len() * HEADER_BYTES) as u64..=MAX_XORB_BYTES).contains(&packed);
        is_valid.then(|| Term {
            in_file,
            address: address.clone(),
            in_xorb: ByteRange::at((*bytes.start()).into(), packed),
            chunks: range.start - chunks.start..range.end - chunks.start,
        })
    };

    let terms: Vec<_> = document.terms.iter().map(term).collect::<Option<_>>().ok_or(WRONG)?;
    if !(wanted.end()..=size).contains(&end) {
        return Err(WRONG.into());
    }
    Ok(terms)
}
