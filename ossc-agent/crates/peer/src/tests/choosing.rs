//! Tests of the piece picker, which chooses the block that a node fetches next. They cover the node's own share, the
//! window, the order within a group, speculative requests (for blocks that no peer is known to have), and the limit
//! on the number of nodes that are tracked.

use std::time::{Duration, Instant};

use crate::cluster_state::{BlockSource, NodeIndex, PeerAnnouncement, Settings};
use crate::id::ObjectId;
use crate::scheduler::PeerScheduler;
use ossc_base::{BlockIndex, BlockSize, FileId, Layout};

const BLOCKS: u32 = 4000;
/// Highest look-ahead and window, as in `piece_picker`.
const WINDOW: u32 = BLOCKS / 32;

fn object() -> ObjectId {
    ObjectId::from_bytes([9; 16])
}

/// Scheduler of a node.
fn node(name: &str, weight: f64, settings: Settings, now: Instant) -> PeerScheduler {
    let layout =
        Layout::new(u64::from(BLOCKS) * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC).unwrap();
    PeerScheduler::new(settings, name.parse().unwrap(), weight, vec![(object(), layout)], 1, now)
}

fn roomy() -> Settings {
    Settings { peer_slots: 10_000, per_peer: 10_000, ..Settings::default() }
}

/// Announcement of a peer that has every block, or none.
fn announcement(name: &str, has_all: bool) -> PeerAnnouncement {
    let words = vec![if has_all { u64::MAX } else { 0 }; BLOCKS.div_ceil(64) as usize];
    super::announcement(name, vec![(object(), words)])
}

/// Picks blocks until the scheduler returns none, or `most` blocks are picked.
fn pick_blocks(scheduler: &mut PeerScheduler, most: usize, now: Instant) -> Vec<u32> {
    let mut taken = Vec::new();
    while taken.len() < most {
        let mut wanted =
            (0..BLOCKS).filter(|block| !taken.contains(block)).map(|block| (FileId(0), BlockIndex(block)));
        match scheduler.pick_block(&mut wanted, now) {
            Some((_, block)) => taken.push(block.0),
            None => break,
        }
    }
    taken
}

#[test]
fn window_starts_small_and_grows_to_its_limit() {
    let now = Instant::now();
    let mut scheduler = node("me", 0.0, Settings { max_speculative: 0, ..roomy() }, now);
    // No peer has block 0, so it stays the first missing one.
    let mut peer = announcement("other", true);
    peer.haves[0].1[0] &= !1;
    scheduler.on_announcement(peer, now);
    let (mut done, mut ends) = (vec![], vec![]);
    loop {
        let mut wanted =
            (0..BLOCKS).filter(|block| !done.contains(block)).map(|block| (FileId(0), BlockIndex(block)));
        let Some(at) = scheduler.pick_block(&mut wanted, now) else { break };
        ends.push(at.1.0);
        done.push(at.1.0);
        if done.len() >= 5 {
            scheduler.finish_fetch(at, now);
        }
    }
    assert_eq!(ends[..5], [1, 2, 3, 4, 5], "the initial window is 5 blocks");
    assert_eq!(ends.iter().max(), Some(&WINDOW));
}

#[test]
fn places_for_peers_are_not_exceeded() {
    let now = Instant::now();
    let mut scheduler = node("me", 0.0, Settings { peer_slots: 3, ..roomy() }, now);
    scheduler.on_announcement(announcement("all", true), now);
    let taken = pick_blocks(&mut scheduler, 10, now);
    assert_eq!(taken.len(), 3);
    scheduler.finish_fetch((FileId(0), BlockIndex(taken[0])), now);
    assert_eq!(pick_blocks(&mut scheduler, 10, now).len(), 1);
}

#[test]
fn each_node_begins_a_group_at_its_own_place() {
    let now = Instant::now();
    let names = ["a", "b", "c", "d", "e"];
    let orders = names.map(|me| {
        let mut scheduler = node(me, 1.0, Settings { origin_slots: 0, ..roomy() }, now);
        for other in names.iter().filter(|other| **other != me) {
            scheduler.on_announcement(announcement(other, true), now);
        }
        pick_blocks(&mut scheduler, 40, now)
    });
    let count = u32::try_from(names.len()).unwrap();
    let mut places = orders.each_ref().map(|order| order[0]);
    for (order, place) in orders.iter().zip(places) {
        // Every block of a group from the node's first one on, before any of the next group.
        let expected = (0..8).flat_map(|group| (0..count).map(move |turn| (group, turn)));
        let expected = expected.map(|(group, turn)| group * count + (place + turn) % count);
        assert_eq!(*order, expected.collect::<Vec<_>>());
    }
    places.sort_unstable();
    assert_eq!(places.as_slice(), (0..count).collect::<Vec<_>>(), "all at different places");
}

#[test]
fn own_share_is_read_in_order_and_near_the_frontier() {
    let now = Instant::now();
    let mut scheduler = node("me", 1.0, Settings { origin_slots: 2, max_speculative: 0, ..roomy() }, now);
    scheduler.on_announcement(announcement("other", false), now);
    scheduler.refresh(now);
    let own: Vec<_> = (0..BLOCKS)
        .filter(|block| scheduler.is_assigned_to_me((FileId(0), BlockIndex(*block)), now))
        .collect();
    let mut read = Vec::new();
    loop {
        let free: Vec<_> = (0..BLOCKS).filter(|block| !read.contains(block)).collect();
        let mut wanted = free.into_iter().map(|block| (FileId(0), BlockIndex(block)));
        let Some(at) = scheduler.pick_block(&mut wanted, now) else { break };
        assert_eq!(scheduler.in_flight.source(at), Some(BlockSource::Origin));
        read.push(at.1.0);
        scheduler.finish_fetch(at, now);
    }
    // The window begins with 5 blocks and grows by 2 with each completed block. It starts at block 0, which stays
    // missing.
    let is_in_window = |at: usize| own[at] <= 5 + 2 * u32::try_from(at).unwrap();
    assert!(own.starts_with(&read) && (0..read.len()).all(is_in_window), "{read:?} {own:?}");
    assert!(!read.is_empty() && !is_in_window(read.len()), "{read:?} {own:?}");
}

#[test]
fn few_blocks_are_asked_for_that_nobody_is_known_to_have() {
    let now = Instant::now();
    let mut scheduler = node("me", 0.0, roomy(), now);
    scheduler.on_announcement(announcement("other", false), now);
    let most = Settings::default().max_speculative as usize;
    assert_eq!(pick_blocks(&mut scheduler, 100, now).len(), most);
}

#[test]
fn absurdly_many_nodes_are_not_kept_count_of() {
    let now = Instant::now();
    let mut scheduler = PeerScheduler::new(roomy(), "me".parse().unwrap(), 1.0, Vec::new(), 1, now);
    let hear = |scheduler: &mut PeerScheduler, number: u32| {
        let name = format!("node-{number}");
        scheduler.on_announcement(PeerAnnouncement { haves: Vec::new(), ..announcement(&name, false) }, now)
    };
    // The table also contains this node.
    let most = 1 << 15;
    assert!((1..most).all(|number| hear(&mut scheduler, number).is_some()));
    assert_eq!(hear(&mut scheduler, most), None);
    assert!(scheduler.find(&"node-32768".parse().unwrap()).is_none());
    assert!(hear(&mut scheduler, 7).is_some(), "those that are known are still heard");
}

#[test]
fn blocks_that_readers_wait_for_keep_the_limit_of_the_controller() {
    let now = Instant::now();
    let mut scheduler = node("me", 1.0, Settings { peer_slots: 0, ..roomy() }, now);
    scheduler.on_announcement(announcement("other", false), now);
    let mut blocks = (0..BLOCKS).map(|block| (FileId(0), BlockIndex(block)));
    // This node has half of the slots, and its readers may exceed that part by two.
    for (slots, reads) in [(3, 3), (200, 102)] {
        scheduler.set_origin_slots(slots);
        blocks.by_ref().take(1000).for_each(|at| _ = scheduler.claim(at, now));
        assert_eq!(scheduler.fetches(), (reads, 0));
    }
}

#[test]
fn readers_have_reads_beyond_the_part_of_their_node() {
    let now = Instant::now();
    let mut scheduler = node("me", 1.0, Settings { origin_slots: 8, peer_slots: 0, ..roomy() }, now);
    scheduler.on_announcement(announcement("other", false), now);
    (0..100).for_each(|block| _ = scheduler.claim((FileId(0), BlockIndex(block)), now));
    assert_eq!((scheduler.max_origin_reads(), scheduler.fetches().0), (4, 6));
}

#[test]
fn the_look_ahead_has_room_for_all_reads_of_the_controller() {
    let now = Instant::now();
    let mut scheduler = node("me", 1.0, Settings { origin_slots: 600, max_speculative: 0, ..roomy() }, now);
    scheduler.on_announcement(announcement("other", false), now);
    // The two nodes divide the slots, and own about as many blocks of the first window.
    let own = pick_blocks(&mut scheduler, 400, now).len();
    assert!((250..=300).contains(&own), "{own}");
}

#[test]
fn readers_hedge_only_blocks_that_no_peer_has_within_a_budget() {
    let now = Instant::now();
    let mut scheduler = node("me", 1.0, roomy(), now);
    let mut peer = announcement("other", false);
    peer.haves[0].1[0] = 1;
    scheduler.on_announcement(peer, now);
    let half = BlockSize::MIN_AUTOMATIC.bytes() / 2;
    let hedged: Vec<_> =
        (0..BLOCKS).filter(|block| scheduler.try_hedge((FileId(0), BlockIndex(*block)), half, now)).collect();
    // Each of two nodes has 2 % of the model.
    assert_eq!(hedged, (1..=BLOCKS / 25).collect::<Vec<_>>());
}

#[test]
fn nodes_with_another_version_of_a_file_own_none_of_its_blocks() {
    let (now, changed) = (Instant::now(), ObjectId::from_bytes([1; 16]));
    for blocks in [64, BLOCKS] {
        let layout =
            Layout::new(u64::from(blocks) * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC)
                .unwrap();
        let files = vec![(object(), layout), (changed, layout)];
        let mut scheduler = PeerScheduler::new(roomy(), "me".parse().unwrap(), 1.0, files, 1, now);
        let mut count_own = |peers: [PeerAnnouncement; 3]| {
            peers.into_iter().for_each(|peer| _ = scheduler.on_announcement(peer, now));
            scheduler.is_sharing(now);
            let is_own =
                |block: &u32| scheduler.ranks((FileId(1), BlockIndex(*block)))[0] == Some(NodeIndex::ME);
            (0..blocks).filter(is_own).count()
        };
        let old = ["a", "b", "c"].map(|name| announcement(name, true));
        assert_eq!(count_own(old.clone()), blocks as usize);
        let updated = old.map(|peer| PeerAnnouncement { haves: vec![(changed, Vec::new())], ..peer });
        assert!(count_own(updated) < blocks as usize / 2);
    }
}

#[test]
fn nodes_that_began_alone_leave_each_first_read_to_its_owner() {
    let now = Instant::now();
    let first_blocks = || (0..32).map(|block| (FileId(0), BlockIndex(block)));
    let given_up = |name, other, seconds| {
        let (mut scheduler, later) = (node(name, 1.0, roomy(), now), now + Duration::from_secs(seconds));
        first_blocks().for_each(|at| scheduler.on_read_without_peers(at, now));
        assert!(!first_blocks().any(|at| scheduler.is_overtaken(at, now)), "{name} has no peer");
        scheduler.on_announcement(PeerAnnouncement { age: later - now, ..announcement(other, false) }, later);
        Vec::from_iter(first_blocks().map(|at| scheduler.is_overtaken(at, later)))
    };
    let (by_one, by_other) = (given_up("one", "other", 2), given_up("other", "one", 2));
    assert!(by_one.iter().zip(&by_other).all(|(one, other)| one != other), "{by_one:?} {by_other:?}");
    assert!(!given_up("one", "other", 6).contains(&true), "a read that is far along was given up");
}
