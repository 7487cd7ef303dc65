//! Parses and checks the response in which Xet says where a file's bytes are stored.
//!
//! To download a range of a file, a client first asks [Xet](crate::xet) for its *reconstruction*. That response lists
//! the range's terms, and presigned URLs for the xorbs.
//!
//! A wrong reconstruction would put bytes at wrong offsets of the file, so its numbers are checked here. The format is
//! described at huggingface.co/docs/xet/download-protocol (version 2 of the API).

use std::collections::{BTreeMap, HashMap};
use std::ops::{Range, RangeInclusive};

use serde::Deserialize;

use super::xorb::{HEADER_BYTES, MAX_CHUNK_BYTES, MAX_XORB_BYTES};
use ossc_base::ByteRange;

/// A run of consecutive chunks in one xorb. The chunks unpack to consecutive bytes of a file.
///
/// `A` is the type in which the caller represents a URL.
#[derive(Debug, Clone)]
pub(crate) struct Term<A> {
    /// The bytes of the file that the term unpacks to.
    pub(crate) in_file: ByteRange,
    /// The presigned address of the xorb. It is valid only for the byte range `in_xorb`.
    pub(crate) address: A,
    /// The bytes of the xorb to request. They contain the term's chunks, and possibly other chunks around them.
    pub(crate) in_xorb: ByteRange,
    /// The indexes of the term's chunks, where the first chunk in `in_xorb` has the index 0. Other terms may use other
    /// chunks of the same `in_xorb`.
    pub(crate) chunks: Range<u32>,
}

/// A reconstruction as Xet sends it in JSON.
#[derive(Deserialize)]
struct Document<'a> {
    /// Number of bytes of the first term that precede the queried range.
    offset_into_first_range: u64,
    #[serde(borrow)]
    terms: Vec<ListedTerm<'a>>,
    /// The addresses of each xorb, by the xorb's hash.
    xorbs: HashMap<&'a str, Box<[Fetch]>>,
}

/// A term as Xet lists it. `hash` identifies its xorb, and `range` holds the indexes of its chunks in that xorb.
#[derive(Deserialize)]
struct ListedTerm<'a> {
    hash: &'a str,
    unpacked_length: u32,
    range: Range<u32>,
}

/// A presigned address of a xorb, with the parts of the xorb that the address grants access to.
#[derive(Deserialize)]
struct Fetch {
    url: String,
    ranges: Box<[SignedRange]>,
}

/// A part of a xorb that a presigned address grants access to, given both as chunk indexes and as byte offsets.
#[derive(Deserialize)]
struct SignedRange {
    chunks: Range<u32>,
    bytes: RangeInclusive<u32>,
}

/// Parses a reconstruction, and returns its terms in order.
///
/// The terms must cover the range `wanted` of a file of `size` bytes. `parse_url` parses and checks each address.
pub(crate) fn parse<A: Clone>(
    body: &[u8],
    wanted: ByteRange,
    size: u64,
    parse_url: impl Fn(&str) -> Result<A, String>,
) -> Result<Vec<Term<A>>, String> {
    const WRONG: &str = "the reconstruction does not add up";
    // Discard the parser's message, because it may quote a presigned address.
    let document: Document<'_> = serde_json::from_slice(body).map_err(|_| "it is not a reconstruction")?;

    // Build a map to find the signed range, and its address, that contains a given chunk. The map's key is the xorb's
    // hash and the index of the range's first chunk.
    let mut signed_ranges = BTreeMap::new();
    for (hash, fetches) in &document.xorbs {
        for Fetch { url, ranges } in fetches {
            let address = parse_url(url)?;
            signed_ranges
                .extend(ranges.iter().map(|range| ((*hash, range.chunks.start), (address.clone(), range))));
        }
    }

    // `end` is the file offset at which the previous term ended, and so at which the next term begins. The closure
    // below advances it past each term.
    let mut end = wanted.start().checked_sub(document.offset_into_first_range).ok_or(WRONG)?;
    let resolve_term = |ListedTerm { hash, unpacked_length, range }: &ListedTerm<'_>| {
        // Find the last signed range of this xorb that begins at or before the term's first chunk.
        let (_, (address, SignedRange { chunks, bytes })) =
            signed_ranges.range((*hash, 0)..=(*hash, range.start)).next_back()?;
        let packed_bytes = u64::from(bytes.end().checked_sub(*bytes.start())?) + 1;
        let in_file = ByteRange::at(end, (*unpacked_length).into());
        end = in_file.end();

        // The signed range must contain all chunks of the term.
        if range.end > chunks.end {
            return None;
        }
        // The term must not be empty, nor longer than its number of chunks allows.
        let plausible_lengths = 1..=range.len() * MAX_CHUNK_BYTES;
        if !plausible_lengths.contains(&(*unpacked_length as usize)) {
            return None;
        }
        // The signed range must have room for the headers of its chunks, and must fit into a xorb.
        let header_bytes = (chunks.len() * HEADER_BYTES) as u64;
        if !(header_bytes..=MAX_XORB_BYTES).contains(&packed_bytes) {
            return None;
        }

        Some(Term {
            in_file,
            address: address.clone(),
            in_xorb: ByteRange::at((*bytes.start()).into(), packed_bytes),
            chunks: range.start - chunks.start..range.end - chunks.start,
        })
    };

    let terms: Vec<_> = document.terms.iter().map(resolve_term).collect::<Option<_>>().ok_or(WRONG)?;
    // The terms must cover all of `wanted`, and must not extend beyond the file.
    if !(wanted.end()..=size).contains(&end) {
        return Err(WRONG.into());
    }
    Ok(terms)
}
