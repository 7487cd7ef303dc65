//! Tests of the block lookup and the request policy of one node. They follow a lookup request by request, and check
//! what the node answers others.

use std::time::{Duration, Instant};

use super::announcement;
use crate::block_lookup::{BlockLookup, NextStep};
use crate::cluster_state::PER_PEER;
use crate::cluster_state::{NodeIndex, PeerAnnouncement, Settings};
use crate::id::ObjectId;
use crate::origin_limit::{OriginLoad, OriginReport};
use crate::request::{BUSY_TIMEOUT, BlockRequest, FALLBACK_TIMEOUT, HOLD_TIMEOUT, RequestOutcome, Role};
use crate::request_policy::{Decision, REJECT_QUEUE_PEERS};
use crate::scheduler::PeerScheduler;
use ossc_base::{BlockIndex, BlockSize, FileId, Layout};

const AT: (FileId, BlockIndex) = (FileId(0), BlockIndex(0));
/// The only object that the nodes load.
const OBJECT: ObjectId = ObjectId::from_bytes([9; 16]);

/// Scheduler of a node that loads a model of 100 blocks.
fn scheduler(weight: f64, settings: Settings, now: Instant) -> PeerScheduler {
    let layout = Layout::new(100 * BlockSize::MIN_AUTOMATIC.bytes(), BlockSize::MIN_AUTOMATIC).unwrap();
    PeerScheduler::new(settings, "me".parse().unwrap(), weight, vec![(OBJECT, layout)], 1, now)
}

/// First block that the node is to read from the origin.
fn own_block(scheduler: &mut PeerScheduler, now: Instant) -> (FileId, BlockIndex) {
    scheduler.refresh(now);
    let mut blocks = (0..100).map(|block| (FileId(0), BlockIndex(block)));
    blocks.find(|at| scheduler.is_assigned_to_me(*at, now)).unwrap()
}

#[test]
fn block_that_no_peer_delivers_is_read_from_the_origin_in_the_end() {
    let begin = Instant::now();
    let mut scheduler = scheduler(0.0, Settings::default(), begin);
    let mut now = begin;
    let mut lookup = BlockLookup::new(AT, false, now);
    loop {
        let owner = announcement("owner", vec![(OBJECT, vec![0; 2])]);
        scheduler.on_announcement(PeerAnnouncement { age: Duration::from_secs(9), ..owner }, now);
        match scheduler.next_step(&mut lookup, now) {
            NextStep::Origin => break,
            NextStep::Wait(pause) => now += pause,
            NextStep::Ask { node, .. } => {
                now += HOLD_TIMEOUT;
                scheduler.outcome(&mut lookup, node, &RequestOutcome::NotYet, now);
            }
        }
        assert!(now < begin + Duration::from_secs(60));
    }
    assert!((FALLBACK_TIMEOUT..FALLBACK_TIMEOUT * 2).contains(&(now - begin)), "{:?}", now - begin);
}

#[test]
fn a_peer_that_reads_nothing_is_not_a_straggler_while_the_origin_throttles() {
    for is_throttled in [false, true] {
        let begin = Instant::now();
        let mut scheduler = scheduler(1.0, Settings::default(), begin);
        let idle = announcement("peer", vec![(OBJECT, vec![0; 2])]);
        let peer = scheduler.on_announcement(idle, begin).unwrap();
        let now = begin + FALLBACK_TIMEOUT;
        if is_throttled {
            scheduler.on_throttled(now);
        }
        scheduler.outcome(&mut BlockLookup::new(AT, false, begin), peer, &RequestOutcome::NotYet, now);
        assert_eq!(scheduler.stragglers.is_straggler(peer), !is_throttled);
        assert_eq!(scheduler.origin_share() > 0.5, !is_throttled, "a straggler leaves its part of the rate");
    }
}

#[test]
fn a_node_owns_no_blocks_while_most_of_its_loading_peers_avoid_it() {
    let now = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), now);
    let mut hear = |name, avoids_receiver, draining| {
        let load = OriginLoad { reads: 1.0, rate: if draining { 0.0 } else { 1e6 } };
        let origin = OriginReport { load, limit: None };
        let base = announcement(name, vec![(OBJECT, vec![0; 2])]);
        scheduler.on_announcement(PeerAnnouncement { avoids_receiver, draining, origin, ..base }, now);
        scheduler.refresh(now);
        let owns = (0..100).any(|block| scheduler.is_assigned_to_me((FileId(0), BlockIndex(block)), now));
        (owns, scheduler.origin_share() > 0.4)
    };
    assert!(hear("one", false, false).0);
    assert_eq!(hear("two", true, false), (true, false), "one of two peers");
    assert_eq!(hear("one", true, false), (false, false));
    assert_eq!(hear("one", false, true), (false, true), "a peer that reads nothing does not count");
    assert!(!scheduler.nodes.is_draining(now + FALLBACK_TIMEOUT), "the other peer has stopped reading");
    scheduler.on_poll_failure(&"two".parse().unwrap());
    assert!(!scheduler.nodes.is_draining(now), "that peer is silent");
}

#[test]
fn owner_does_not_wait_for_nodes_that_may_wait_for_it() {
    let begin = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), begin);
    for name in ["one", "two"] {
        scheduler.on_announcement(announcement(name, vec![(OBJECT, vec![0; 2])]), begin);
    }
    // The announcements of the others are old, so they are asked first.
    let mut now = begin + Duration::from_secs(20);
    assert!(scheduler.is_sharing(now));
    let mut lookup = BlockLookup::new(own_block(&mut scheduler, now), false, now);
    let (began, mut asked) = (now, 0);
    loop {
        match scheduler.next_step(&mut lookup, now) {
            NextStep::Origin => break,
            NextStep::Wait(pause) => now += pause,
            NextStep::Ask { node, .. } => {
                asked += 1;
                scheduler.outcome(&mut lookup, node, &RequestOutcome::NotYet, now);
            }
        }
    }
    assert!(asked > 0, "no peer was asked");
    assert!(now - began < Duration::from_secs(1), "{:?}", now - began);
}

#[test]
fn complete_node_leaves_its_share_of_the_origin_to_others() {
    let now = Instant::now();
    let mut scheduler = scheduler(2.0, Settings::default(), now);
    let mut share = |name: &str, weight, draining, haves| {
        let origin = OriginReport { load: OriginLoad { reads: 1.0, rate: 1e6 }, limit: None };
        let base = announcement(name, haves);
        scheduler.on_announcement(PeerAnnouncement { weight, draining, origin, ..base }, now);
        scheduler.origin_share()
    };
    let (all, none) = (vec![u64::MAX; 2], vec![0; 2]);
    let other = ObjectId::from_bytes([8; 16]);
    assert!((share("me", 9.0, false, vec![]) - 1.0).abs() < 1e-9, "there are no peers");
    assert!((share("a", 1.0, false, vec![(OBJECT, none.clone())]) - 2.0 / 3.0).abs() < 1e-9);
    assert!((share("b", 5.0, true, vec![(OBJECT, none)]) - 2.0 / 8.0).abs() < 1e-9, "it still reads");
    assert!((share("b", 5.0, false, vec![(OBJECT, all.clone())]) - 2.0 / 3.0).abs() < 1e-9, "complete");
    assert!((share("c", 1.0, false, vec![(OBJECT, all), (other, vec![0])]) - 0.5).abs() < 1e-9, "not so");
    assert!((share("d", 4.0, false, vec![(other, vec![0])]) - 0.25).abs() < 1e-9, "another model");
    scheduler.on_peer_gone(&"d".parse().unwrap());
    assert!((scheduler.origin_share() - 0.5).abs() < 1e-9);
}

#[test]
fn nothing_is_placed_on_or_taken_from_nodes_of_other_zones() {
    let now = Instant::now();
    let zone = |name: &str| Some(name.parse().unwrap());
    let settings = Settings { zone: zone("z1"), ..Settings::default() };
    let mut scheduler = scheduler(1.0, settings, now);
    let mut hear = |name: &str, zone| {
        let announcement = announcement(name, vec![(OBJECT, vec![1; 2])]);
        scheduler.on_announcement(PeerAnnouncement { zone, ..announcement }, now);
        scheduler.refresh(now);
        let mine = (0..100)
            .filter(|block| scheduler.is_assigned_to_me((FileId(0), BlockIndex(*block)), now))
            .count();
        let holders = scheduler.holders(AT, now).count();
        (scheduler.is_sharing(now), holders, mine, scheduler.origin_share())
    };
    assert_eq!(hear("far", zone("z2")), (false, 0, 100, 0.5));
    assert_eq!(hear("none", None), (false, 0, 100, 1.0 / 3.0));
    let (is_sharing, holders, mine, _) = hear("near", zone("z1"));
    assert!(is_sharing && holders == 1 && (30..70).contains(&mine), "{holders} {mine}");
}

#[test]
fn node_that_waits_for_a_peer_does_not_let_it_wait() {
    let now = Instant::now();
    let mut scheduler = scheduler(0.0, Settings::default(), now);
    scheduler.on_announcement(announcement("owner", vec![(OBJECT, vec![0; 2])]), now);
    assert!(scheduler.claim(AT, now));
    let mut lookup = BlockLookup::new(AT, false, now);
    std::assert_matches!(scheduler.next_step(&mut lookup, now), NextStep::Ask { .. });
    let mut answer = |from: &str| {
        let from = from.parse().unwrap();
        let request =
            BlockRequest { from, object: OBJECT, block: AT.1, role: Role::Holder, hop: 0, urgent: false };
        scheduler.decide(&request, |_| false, 0, now)
    };
    assert_eq!(answer("owner"), Decision::NotHere);
    assert_eq!(answer("other"), Decision::RetryLater);
}

#[test]
fn two_owners_of_a_block_do_not_wait_for_each_other() {
    let begin = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), begin);
    scheduler.on_announcement(announcement("other", vec![(OBJECT, vec![0; 2])]), begin);
    // The owners have just changed, so the other node is asked first.
    let now = begin + Duration::from_millis(1);
    let at = own_block(&mut scheduler, now);
    assert!(scheduler.claim(at, now));
    let mut lookup = BlockLookup::new(at, false, now);
    let NextStep::Ask { node, role: Role::Holder, .. } = scheduler.next_step(&mut lookup, now) else {
        panic!("the other node is not asked")
    };
    let answer = |scheduler: &mut PeerScheduler, role| {
        let from = "other".parse().unwrap();
        let request = BlockRequest { from, object: OBJECT, block: at.1, role, hop: 0, urgent: false };
        scheduler.decide(&request, |_| false, 0, now)
    };
    assert_eq!(answer(&mut scheduler, Role::Holder), Decision::NotHere);
    assert_eq!(answer(&mut scheduler, Role::Owner), Decision::WaitForOrigin(at.0));
    scheduler.outcome(&mut lookup, node, &RequestOutcome::NotHere, now);
    assert_eq!(scheduler.next_step(&mut lookup, now), NextStep::Origin);
    assert_eq!(answer(&mut scheduler, Role::Holder), Decision::WaitForOrigin(at.0));
}

#[test]
fn owner_asks_a_busy_holder_again_unless_a_reader_waits() {
    let begin = Instant::now();
    for (urgent, has_block, after, reads_origin) in [
        (false, true, Duration::ZERO, false),
        (false, true, FALLBACK_TIMEOUT, true),
        (true, true, Duration::ZERO, true),
        (false, false, Duration::ZERO, true),
    ] {
        let mut scheduler = scheduler(1.0, Settings::default(), begin);
        scheduler.on_announcement(announcement("peer", vec![(OBJECT, vec![0; 2])]), begin);
        let now = begin + Duration::from_millis(1);
        let at = own_block(&mut scheduler, now);
        if has_block {
            scheduler.on_block_sent(&"peer".parse().unwrap(), at);
        }
        let mut lookup = BlockLookup::new(at, urgent, now);
        let NextStep::Ask { node, .. } = scheduler.next_step(&mut lookup, now) else {
            panic!("no peer is asked")
        };
        scheduler.outcome(&mut lookup, node, &RequestOutcome::Busy(Duration::ZERO), now);
        let next = scheduler.next_step(&mut lookup, now + after);
        assert_eq!(next == NextStep::Origin, reads_origin, "{next:?}: {urgent} {has_block} {after:?}");
    }
}

#[test]
fn overloaded_owner_redirects_to_other_holders() {
    let now = Instant::now();
    let mut scheduler = scheduler(0.0, Settings::default(), now);
    for name in ["first", "second"] {
        scheduler.on_announcement(announcement(name, vec![(OBJECT, vec![0; 2])]), now);
    }
    let answer = |scheduler: &mut PeerScheduler, urgent, queue| {
        let from = "second".parse().unwrap();
        let request = BlockRequest { from, object: OBJECT, block: AT.1, role: Role::Owner, hop: 0, urgent };
        scheduler.decide(&request, |_| true, queue, now)
    };
    assert_eq!(answer(&mut scheduler, false, REJECT_QUEUE_PEERS * PER_PEER - 1), Decision::Send(AT.0));
    assert_eq!(answer(&mut scheduler, false, REJECT_QUEUE_PEERS * PER_PEER), Decision::Busy);
    assert_eq!(answer(&mut scheduler, true, REJECT_QUEUE_PEERS * PER_PEER), Decision::Send(AT.0));
    let first = "first".parse().unwrap();
    scheduler.on_block_sent(&first, AT);
    assert_eq!(answer(&mut scheduler, false, REJECT_QUEUE_PEERS * PER_PEER), Decision::Redirect(first));
}

#[test]
fn lookup_pauses_after_two_busy_answers() {
    let now = Instant::now();
    let mut scheduler = scheduler(0.0, Settings::default(), now);
    for name in ["a", "b", "c", "d"] {
        scheduler.on_announcement(announcement(name, vec![(OBJECT, vec![1; 2])]), now);
    }
    let mut lookup = BlockLookup::new(AT, false, now);
    let retry = Duration::from_millis(100);
    for pause in [100, 100, 200, 400, 500].map(Duration::from_millis) {
        for _ in 0..2 {
            let NextStep::Ask { node, .. } = scheduler.next_step(&mut lookup, now) else {
                panic!("no peer is asked")
            };
            scheduler.outcome(&mut lookup, node, &RequestOutcome::Busy(retry), now);
        }
        assert_eq!(scheduler.next_step(&mut lookup, now), NextStep::Wait(pause));
    }
}

#[test]
fn owner_is_assigned_a_block_until_a_peer_has_it() {
    let now = Instant::now();
    let peer = "peer".parse().unwrap();
    for any_holder in [true, false] {
        let mut scheduler = scheduler(1.0, Settings { any_holder, ..Settings::default() }, now);
        let node = scheduler.on_announcement(announcement("peer", vec![(OBJECT, vec![0; 2])]), now).unwrap();
        scheduler.refresh(now);
        let blocks = (0..100).map(|block| (FileId(0), BlockIndex(block)));
        let (own, others): (Vec<_>, Vec<_>) = blocks.partition(|at| scheduler.is_assigned_to_me(*at, now));
        scheduler.on_block_sent(&peer, own[0]);
        assert_eq!(scheduler.is_assigned_to_me(own[0], now), !any_holder);
        let mut lookup = BlockLookup::new(own[0], false, now);
        scheduler.outcome(&mut lookup, node, &RequestOutcome::NotHere, now);
        assert!(scheduler.is_assigned_to_me(own[0], now), "the peer does not have it after all");
        scheduler.outcome(&mut lookup, node, &RequestOutcome::Failed, now);
        assert!(scheduler.is_assigned_to_me(others[0], now), "the owner cannot be asked");
    }
}

#[test]
fn a_peer_whose_answers_are_late_keeps_its_blocks_for_a_while_and_a_dead_one_does_not() {
    let (now, peer) = (Instant::now(), "peer".parse().unwrap());
    let mut scheduler = scheduler(1.0, Settings::default(), now);
    scheduler.on_announcement(announcement("peer", vec![(OBJECT, vec![0; 2])]), now);
    scheduler.refresh(now);
    let mut blocks = (0..100).map(|block| (FileId(0), BlockIndex(block)));
    let at = blocks.find(|at| !scheduler.is_assigned_to_me(*at, now)).unwrap();
    scheduler.on_poll_timeout(&peer, now);
    scheduler.on_poll_timeout(&peer, now + BUSY_TIMEOUT / 2);
    std::assert_matches!(scheduler.next_step(&mut BlockLookup::new(at, false, now), now), NextStep::Wait(_));
    assert!(!scheduler.is_assigned_to_me(at, now) && scheduler.is_assigned_to_me(at, now + BUSY_TIMEOUT));
    scheduler.on_poll_failure(&peer);
    assert!(scheduler.is_assigned_to_me(at, now));
}

#[test]
fn node_that_joins_owns_blocks_after_a_delay() {
    let begin = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), begin);
    let (joined, delay) = (begin + Duration::from_secs(10), Duration::from_millis(1500));
    let fast = PeerAnnouncement { weight: 2.0, ..announcement("fast", vec![(OBJECT, vec![0; 2])]) };
    scheduler.on_announcement(fast, joined).unwrap();
    let mut owners = |now| {
        scheduler.refresh(now);
        (scheduler.ownership.owner_count(), scheduler.ownership.slowdown_factor())
    };
    assert_eq!([owners(joined), owners(joined + delay)], [(1, 0), (2, 1)]);
    scheduler.drain();
    scheduler.refresh(joined + delay);
    assert_eq!((scheduler.ownership.owner_count(), scheduler.ownership.slowdown_factor()), (1, 1));
    assert!(!scheduler.ownership.is_stable_for(delay, joined + delay * 2));
    assert!(scheduler.ownership.is_stable_for(delay, joined + delay * 3));
}

#[test]
fn announcement_is_forgotten_when_the_peer_leaves() {
    let now = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), now);
    let peer = announcement("peer", vec![(OBJECT, vec![3, 0])]);
    let node = scheduler.on_announcement(peer, now).unwrap();
    let mut state = || {
        let holders = scheduler.holders(AT, now).count();
        let state = (scheduler.is_sharing(now), holders, scheduler.nodes.frontier());
        scheduler.on_peer_gone(&"peer".parse().unwrap());
        state
    };
    assert_eq!([state(), state()], [(true, 1, 2 * BlockSize::MIN_AUTOMATIC.bytes()), (false, 0, 0)]);
    assert!(!scheduler.nodes.is_usable(node, now) && scheduler.nodes.is_usable(NodeIndex::ME, now));
}

#[test]
fn third_corrupt_block_leads_to_quarantine() {
    let now = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), now);
    let node = scheduler.on_announcement(announcement("peer", vec![(OBJECT, vec![3, 0])]), now).unwrap();
    let mut lookup = BlockLookup::new(AT, false, now);
    let strikes = [(); 4].map(|()| scheduler.outcome(&mut lookup, node, &RequestOutcome::Corrupt, now));
    assert_eq!((strikes, scheduler.nodes.counts()), ([false, false, true, false], (0, 1)));
}

#[test]
fn load_counts_requests_until_they_are_answered() {
    let now = Instant::now();
    let mut scheduler = scheduler(1.0, Settings::default(), now);
    let index = scheduler.on_announcement(announcement("peer", vec![(OBJECT, vec![3, 0])]), now).unwrap();
    let node = &mut scheduler.nodes[index];
    node.queue = 3;
    node.on_asked();
    assert!(node.load() == 4 && node.has_free_slot(2));
    node.on_asked();
    assert!(!node.has_free_slot(2));
    node.on_answer(&RequestOutcome::Got, 7, now);
    node.on_request_ended();
    node.on_request_ended();
    let summary = node.summary();
    assert_eq!((node.load(), summary.requests, summary.received_bytes), (3, 2, 7));
}
