//! Fuzz targets for the parsers of data from peers. They cover heads, `have` replies, checksums and
//! manifests. Even an authenticated peer may run another version, or lie.

use std::time::{Instant, SystemTime};

use super::cluster_state::Settings;
use super::id::ObjectId;
use super::manifest::Manifest;
use super::protocol::{self, RequestKind, words_for};
use super::scheduler::PeerScheduler;
use super::{Name, manifest, smart_ban};
use ossc_base::{BlockSize, ETag, Layout, Object};

type Target = fn(&[u8]);

/// The targets of this crate.
pub const TARGETS: &[(&str, Target)] = &[("manifest", manifest), ("peer_message", message)];

/// Object of the corpus.
const OBJECT: [u8; 16] = [0xab; 16];
/// Number of its blocks.
const BLOCKS: u32 = 70;

/// Parses a manifest without its signature. It must be the same after it was written and read again.
fn manifest(bytes: &[u8]) {
    let Ok((_, json)) = manifest::split(bytes) else { return };
    let Ok(manifest) = serde_json::from_slice::<Manifest>(json) else { return };
    for entry in &manifest.objects {
        let block_size = BlockSize::new(entry.block_size);
        let Some(layout) = block_size.and_then(|size| Layout::new(entry.size, size)) else { continue };
        let object = Object {
            key: entry.key.clone(),
            name: entry.name.clone(),
            size: entry.size,
            etag: ETag::new(&entry.etag),
            modified: SystemTime::UNIX_EPOCH,
            digest: None,
            polynomial: ossc_base::Polynomial::Xz,
            source: ossc_base::SourceId::default(),
        };
        if let Some(blocks) = manifest.blocks(&manifest.bucket, &object, layout) {
            assert_eq!(u32::try_from(blocks.len()), Ok(layout.block_count()));
        }
    }
    let again = serde_json::to_vec(&manifest).and_then(|json| serde_json::from_slice::<Manifest>(&json));
    assert!(again.is_ok_and(|again| again == manifest));
}

/// Parses a message from a peer in every possible way, and handles the results as the exchange does.
fn message(bytes: &[u8]) {
    let Ok(me) = "me".parse::<Name>() else { return };
    let Some(layout) =
        Layout::new(u64::from(BLOCKS) * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC)
    else {
        return;
    };
    let (object, now) = (ObjectId::from_bytes(OBJECT), Instant::now());
    let mut scheduler = PeerScheduler::new(Settings::default(), me, 1.0, vec![(object, layout)], 1, now);
    request(bytes, &mut scheduler, now);
    reply(bytes, &mut scheduler, now);
    if let Ok(text) = std::str::from_utf8(bytes) {
        text.lines().for_each(|line| {
            smart_ban::digest(line);
        });
        if let Ok(name) = text.parse::<Name>() {
            assert_eq!(name.as_str(), text);
        }
    }
}

fn request(bytes: &[u8], scheduler: &mut PeerScheduler, now: Instant) {
    let Ok(Some((request, length))) = protocol::parse_request(bytes) else { return };
    let head = bytes.get(..length).unwrap_or_else(|| panic!("a head of {length} bytes"));
    assert_eq!(
        protocol::parse_request(head),
        Ok(Some((request.clone(), length))),
        "a head ends where it ends"
    );
    match request.kind {
        RequestKind::Block(block_request, wait) => {
            assert!(wait <= protocol::MAX_WAIT);
            scheduler.decide(&block_request, |_| false, 0, now);
            scheduler.decide(&block_request, |_| true, u32::MAX, now);
        }
        RequestKind::Have(_) | RequestKind::Digests(_) | RequestKind::Order | RequestKind::OtherVersion => {}
    }
}

fn reply(bytes: &[u8], scheduler: &mut PeerScheduler, now: Instant) {
    let Ok(Some((reply, length))) = protocol::parse_response(bytes) else { return };
    let body = bytes.get(length..).unwrap_or_else(|| panic!("a head of {length} bytes"));
    let Ok(announcement) = protocol::parse_announcement(&reply, body) else { return };
    assert!(announcement.weight.is_finite() && announcement.weight >= 0.0);
    let words: usize = announcement.haves.iter().map(|(_, words)| words.len()).sum();
    assert!(words * 8 <= body.len(), "more than was sent");
    let known = announcement
        .haves
        .iter()
        .any(|(object, words)| object.bytes() == OBJECT && words.len() == words_for(BLOCKS));
    let is_near = announcement.zone.is_none();
    let heard = scheduler.on_announcement(announcement, now);
    if heard.is_some() && known {
        assert_eq!(scheduler.is_sharing(now), is_near);
    }
    if let Some(name) = heard.map(|node| scheduler.name(node).clone()) {
        scheduler.on_peer_gone(&name);
        assert!(!scheduler.is_sharing(now));
    }
}

#[cfg(test)]
#[path = "../corpus.rs"]
mod corpus;
