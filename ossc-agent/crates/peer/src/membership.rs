//! Finds the nodes that load the same model, and polls them for their blocks.
//!
//! The nodes that load one model together form a *job*. Each node is a *member*, identified by its address. This node
//! regularly polls the members for their blocks. The answers go to the scheduler.
//!
//! The same polls are the only way in which members find each other:
//!
//! - A node starts by polling its [seeds](crate::PeerConfig::seeds).
//! - Each poll carries the address of its sender, which thereby becomes a member.
//! - Each answer names other members (see [`KnownMembers`]).
//!
//! At startup, the load waits briefly to learn of the members. This phase is called *discovery*.
//!
//! New members are polled at once. After that, each round of polls covers all members of a small cluster, but only a
//! rotating subset of a large cluster. A member is gone only when this node's own polls to it fail. It is then still
//! polled now and then, so that it is found again after a restart or a partition, even if no seed is left.

mod known_members;
pub(crate) mod poll;
#[cfg(test)]
mod tests;
mod usual_port;

use std::collections::{BTreeSet, HashMap};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use tokio::task::JoinSet;

pub(super) use self::known_members::KnownMembers;
use self::poll::{Answer, poll_member};
use super::cluster_state::NodeIndex;
use super::listener::UsualPort;
use super::refusal::Refusal;
use super::request::{MAX_POLLS_PER_ROUND, POLL_INTERVAL};
use super::{PeerContext, protocol};
use ossc_base::lock;

/// A member counts as gone if it has not answered for this long, and [`MAX_FAILURES`] polls in a row have failed.
const GONE_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of consecutive failed polls after which a member may count as gone. One failure is not enough, because a
/// busy node may answer late.
const MAX_FAILURES: u32 = 3;
/// How often a member that is gone is polled.
const GONE_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a member that is gone is remembered.
const FORGET_TIMEOUT: Duration = Duration::from_secs(600);
/// How long to wait at startup for the seeds' first answers.
pub(super) const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(750);
/// Longest duration of discovery. It applies instead of `DISCOVERY_TIMEOUT` while some member may still answer.
///
/// Answers can be this late if CPUs are busy or a link is saturated.
const BUSY_DISCOVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Poll interval during discovery, and while this node is about to stop. It is short because nodes that start
/// together are only a few milliseconds apart.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum wait at startup, so that nodes that start at the same time find each other.
///
/// The wait is skipped if the seeds name this node and at least one other. The user has then probably listed all nodes,
/// so the polls would find no more.
const MIN_DISCOVERY: Duration = Duration::from_millis(500);
/// If a poll stays unanswered for this long, this node stops requesting blocks from the member, because those requests
/// would stall too. A member is exempt as long as other data arrives from it.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of seeds whose alternate ports are polled.
///
/// A node listens on an alternate port if the usual port is taken, for example by a node of another job. Trying these
/// ports on a few seeds is enough, because any node that answers names all the others.
const MAX_SEEDS_WITH_ALTERNATES: usize = 2;

/// The state of the polls of one member.
#[derive(Debug, Default)]
struct MemberState {
    /// When the last poll was sent.
    asked: Option<Instant>,
    /// When the last answer arrived. It is reset when the member counts as gone.
    heard: Option<Instant>,
    /// When the member last began to count as gone.
    gone_since: Option<Instant>,
    name: Option<super::Name>,
    /// Whether the member turned out to be this process itself.
    is_me: bool,
    /// Whether a poll is in flight.
    is_polling: bool,
    /// Failed polls in a row.
    failures: u32,
    /// Whether the member is polled even if it does not answer. This is true for the seeds.
    is_expected: bool,
    /// Whether this address may be passed on to other nodes.
    ///
    /// This is true if the member itself or another node has named the address. An address that comes only from the
    /// local settings may be valid only on this machine.
    is_advertised: bool,
    /// Whether the last poll reached the host, but no node of this job listens on the port.
    is_vacant: bool,
}

/// Polls the members until the runtime shuts down.
///
/// `occupied` is given if the usual port was taken, so that this node listens on an alternate port. The node then moves
/// to the usual port when it becomes free.
pub(super) async fn run(
    context: Arc<PeerContext>,
    seeds: Vec<String>,
    alternate_ports: Vec<u16>,
    occupied: Option<UsualPort>,
) {
    let test_start = context.test_hooks.start;
    let mut reclaimed = pin!(usual_port::reclaim(Arc::clone(&context), occupied));
    let mut has_moved = false;
    let mut membership = Membership::new(context, seeds, alternate_ports);
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        tokio::select! {
            _ = ticks.tick() => {
                membership.update_members().await;
                membership.poll_round();
                if membership.needs_fast_polls() {
                    ticks.reset_after(FAST_POLL_INTERVAL);
                }
            }
            Some(Ok((member, result))) = membership.polls.join_next() => {
                membership.on_poll_result(member, result);
            }
            address = &mut reclaimed, if !has_moved => {
                has_moved = true;
                membership.own_address = address;
                ticks.reset_immediately();
            }
            // A test can set a common start time, so that the load starts on all nodes at the same moment. Wake up at
            // that time, so that the check below can end discovery.
            () = tokio::time::sleep(time_until(test_start)), if !time_until(test_start).is_zero() => {}
        }

        // During discovery, the fetcher gets only blocks that readers wait for. Wake it when that restriction ends.
        if membership.context.discovered.get().is_none() && membership.is_discovery_over() {
            membership.context.discovered.get_or_init(|| ());
            membership.context.wake();
        }
    }
}

/// The state of [`run`].
struct Membership {
    polls: JoinSet<PollResult>,
    states: HashMap<SocketAddr, MemberState>,
    /// The address at which other nodes reach this node.
    own_address: SocketAddr,
    seeds: Vec<String>,
    /// The addresses to which `seeds` resolved in the latest DNS lookup.
    seed_addresses: BTreeSet<SocketAddr>,
    alternate_ports: Vec<u16>,
    began: Instant,
    next_lookup: Instant,
    context: Arc<PeerContext>,
}

impl Membership {
    fn new(context: Arc<PeerContext>, seeds: Vec<String>, alternate_ports: Vec<u16>) -> Self {
        let began = Instant::now();
        Self {
            polls: JoinSet::new(),
            states: HashMap::new(),
            own_address: context.address,
            seeds,
            seed_addresses: BTreeSet::new(),
            alternate_ports,
            began,
            next_lookup: began,
            context,
        }
    }

    /// Adds the seeds and the nodes that others have named, and drops the members that are no longer worth a poll.
    async fn update_members(&mut self) {
        if Instant::now() >= self.next_lookup {
            let (addresses, next_lookup) = look_up(&self.context, &self.seeds).await;
            self.seed_addresses = addresses;
            self.next_lookup = next_lookup;
        }

        // If no node of this job listens on a seed's port, that seed's alternate ports are expected to answer too.
        let mut expected = self.seed_addresses.clone();
        expected.extend(self.alternates(|state| state.is_vacant));
        // If this node is the only seed, also poll the alternate ports of this host. Nodes of this job that started
        // earlier on this host may have found the usual port taken, and would then listen on those ports.
        let earlier_nodes =
            if self.seed_addresses.len() == 1 { self.alternates(|state| state.is_me) } else { Vec::new() };

        for member in expected.iter().chain(&earlier_nodes) {
            self.states.entry(*member).or_default();
        }
        self.exchange_addresses();
        for (member, state) in &mut self.states {
            state.is_expected = expected.contains(member);
        }

        let is_dropped = |member: &SocketAddr, state: &mut MemberState| {
            let is_lost = state.has_failed() && !state.may_return() && !earlier_nodes.contains(member);
            !state.is_expected && (is_lost || *member == self.own_address)
        };
        for (_, dropped) in self.states.extract_if(is_dropped) {
            dropped.on_gone(&self.context);
        }
        // Forget the name conflicts with addresses that are no longer polled.
        lock(&self.context.name_conflicts)
            .retain(|member| self.states.get(member).is_some_and(MemberState::is_polled));
    }

    /// Selects the first few seeds whose state satisfies `matches`, and returns their hosts combined with each
    /// alternate port.
    fn alternates(&self, matches: fn(&MemberState) -> bool) -> Vec<SocketAddr> {
        self.seed_addresses
            .iter()
            .filter(|seed| self.states.get(seed).is_some_and(matches))
            .take(MAX_SEEDS_WITH_ALTERNATES)
            .flat_map(|seed| at_ports(*seed, &self.alternate_ports))
            .collect()
    }

    /// Adds the nodes that polled this node, or that a peer named, to the members. Then updates the lists of members
    /// that this node passes on to its peers.
    fn exchange_addresses(&mut self) {
        let mut known = lock(&self.context.members);
        for address in known.take_named() {
            let state = self.states.entry(address).or_default();
            // A member that had failed is evidently back, so forget its failures.
            if state.has_failed() {
                *state = MemberState { gone_since: state.gone_since, ..MemberState::default() };
            }
            state.is_advertised = true;
        }

        let advertised = |matches: fn(&MemberState) -> bool| {
            let states = self.states.iter().filter(|(_, state)| state.is_advertised && matches(state));
            states.map(|(member, _)| *member).collect()
        };
        known.possible = advertised(|state| !state.has_failed());
        known.answering = advertised(|state| state.heard.is_some() && state.failures == 0);
    }

    /// Sends one round of polls.
    ///
    /// At startup, the fetcher waits until every member has answered or failed a poll. This method wakes the fetcher
    /// when that has happened.
    fn poll_round(&mut self) {
        poll_members(&self.context, &mut self.states, &mut self.polls, self.own_address);

        let all_polled = self.states.values().all(|state| state.heard.is_some() || state.failures > 0);
        if !all_polled {
            return;
        }

        let is_first_time = self.context.seeds_polled.set(()).is_ok();
        if is_first_time {
            self.context.wake();
        }
    }

    /// Whether to poll at the short interval.
    ///
    /// This is the case early in the discovery of a small cluster, and while this node is draining. A draining node is
    /// about to stop, and no longer reads blocks from the store for other nodes.
    fn needs_fast_polls(&self) -> bool {
        let is_starting = self.context.discovered.get().is_none()
            && self.began.elapsed() < DISCOVERY_TIMEOUT
            && self.states.len() <= MAX_POLLS_PER_ROUND;
        is_starting || self.context.scheduler().nodes[NodeIndex::ME].is_draining
    }

    fn on_poll_result(&mut self, member: SocketAddr, result: std::io::Result<Answer>) {
        let Some(state) = self.states.get_mut(&member) else { return };
        state.is_polling = false;
        state.is_vacant = result.as_ref().is_err_and(is_vacant);

        if let Err(error) = &result
            && self.seed_addresses.contains(&member)
        {
            // A wrong MTU drops large packets silently, so suspect it only after a timeout.
            let suspects =
                if error.kind() == ErrorKind::TimedOut { "the firewall and the MTU" } else { "the firewall" };
            *lock(&self.context.discovery_failure) = Some(format!(
                "{member} does not answer: {error}; hint: if a node runs there, check {suspects}"
            ));
        }

        // If the answer has a new name, another node has taken over this address. The earlier node is then gone, unless
        // it still answers at a second address.
        let is_replaced =
            |name: &mut super::Name| result.as_ref().is_ok_and(|(answer, _)| answer.name != *name);
        let replaced = state.name.take_if(is_replaced);
        on_reply(&self.context, member, state, result);

        if let Some(name) = replaced
            && !self.states.values().any(|state| state.name.as_ref() == Some(&name))
        {
            self.context.scheduler().on_peer_gone(&name);
        }
    }

    /// Whether this node knows enough of the cluster to start its load, or waited long enough.
    fn is_discovery_over(&self) -> bool {
        let all_heard = self.states.values().all(|state| !state.is_polled() || state.heard.is_some());
        let waited = self.began.elapsed();

        let may_still_answer =
            |state: &MemberState| state.heard.is_none() && !state.is_vacant && !state.has_failed();
        // Whether an address that has polled this node has yet to be added to the members.
        let is_unknown =
            |member: &SocketAddr| !self.states.contains_key(member) && *member != self.own_address;
        let expects_answers =
            self.states.values().any(may_still_answer) || lock(&self.context.members).named().any(is_unknown);

        let seeds_name_all_nodes =
            self.seed_addresses.len() > 1 && self.states.values().any(|state| state.is_me);
        let knows_all = seeds_name_all_nodes || waited >= MIN_DISCOVERY;

        let waits_for_test_start = !time_until(self.context.test_hooks.start).is_zero();
        if waits_for_test_start {
            return false;
        }

        let has_heard_whole_cluster = all_heard && knows_all;
        let is_settled = !expects_answers && (has_heard_whole_cluster || waited >= DISCOVERY_TIMEOUT);
        // A complete peer has all blocks, so the load can start without waiting for more members.
        is_settled || waited >= BUSY_DISCOVERY_TIMEOUT || self.context.scheduler().nodes.has_complete_peer()
    }
}

/// Whether a poll reached the host, but no node of this job listens on the port.
pub(super) fn is_vacant(error: &std::io::Error) -> bool {
    // Only the errors listed here mean that the host was not reached. Any other error, such as a refused connection,
    // counts as coming from the host.
    !matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)
}

/// Returns the seed's IP address combined with each of `ports`.
pub(super) fn at_ports(seed: SocketAddr, ports: &[u16]) -> impl Iterator<Item = SocketAddr> {
    ports.iter().map(move |port| SocketAddr::new(seed.ip(), *port))
}

/// Time until `start`. It is zero if `start` is `None` or has passed.
fn time_until(start: Option<SystemTime>) -> Duration {
    start.and_then(|start| start.duration_since(SystemTime::now()).ok()).unwrap_or_default()
}

impl MemberState {
    /// Whether the member has failed several polls in a row, and is not known to be alive.
    ///
    /// `heard` is `None` if the member has never answered, or if it counts as gone.
    fn has_failed(&self) -> bool {
        self.heard.is_none() && self.failures >= MAX_FAILURES
    }

    fn is_polled(&self) -> bool {
        !self.is_me && (self.is_expected || !self.has_failed())
    }

    /// Whether the member was gone a short time ago, or still is, so that it may come back.
    fn may_return(&self) -> bool {
        self.gone_since.is_some_and(|since| since.elapsed() < FORGET_TIMEOUT)
    }

    /// Whether the next round may poll the member.
    fn is_due(&self) -> bool {
        let is_time_to_look_again = self.has_failed()
            && self.may_return()
            && self.asked.is_some_and(|asked| asked.elapsed() >= GONE_POLL_INTERVAL);
        !self.is_polling && (self.is_polled() || is_time_to_look_again)
    }

    /// Reports the member as gone, if it ever answered.
    fn on_gone(mut self, context: &PeerContext) {
        if let Some(name) = self.name.take() {
            tracing::warn!(
                event = "peer_disconnected",
                node = %name,
                "peer is gone; its blocks are fetched from other nodes or the store"
            );
            context.scheduler().on_peer_gone(&name);
        }
    }
}

type PollResult = (SocketAddr, std::io::Result<Answer>);

/// Polls the members that were polled least recently. Each poll is a separate task, so a slow member does not delay
/// the others.
fn poll_members(
    context: &Arc<PeerContext>,
    states: &mut HashMap<SocketAddr, MemberState>,
    polls: &mut JoinSet<PollResult>,
    own_address: SocketAddr,
) {
    // First tell the scheduler about members that have gone silent, so that it requests no more blocks from them.
    let is_silent = |(member, state): &(&SocketAddr, &MemberState)| {
        state.is_polling
            && state.asked.is_some_and(|asked| asked.elapsed() > UNRESPONSIVE_TIMEOUT)
            && !context.pool.is_alive(**member, UNRESPONSIVE_TIMEOUT)
    };
    for name in states.iter().filter(is_silent).filter_map(|(_, state)| state.name.as_ref()) {
        context.scheduler().on_poll_timeout(name, Instant::now());
    }

    let mut due: Vec<_> = states.iter_mut().filter(|(_, state)| state.is_due()).collect();
    // Shuffle before the stable sort, so that ties are broken differently on each node. Otherwise all nodes would poll
    // the same members first, and would all know the same peers.
    fastrand::shuffle(&mut due);
    due.sort_by_key(|(_, state)| state.asked);
    let new_members = due.iter().filter(|(_, state)| state.asked.is_none()).count();
    // New members sort first, and are all polled, even if they exceed the limit of a round.
    due.truncate(new_members.max(MAX_POLLS_PER_ROUND));

    for (&member, state) in due {
        state.asked = Some(Instant::now());
        state.is_polling = true;
        let context = Arc::clone(context);
        polls.spawn(async move { (member, poll_member(&context.pool, member, Some(own_address)).await) });
    }
}

/// Records the answer of a member, or the failure of the poll.
fn on_reply(
    context: &PeerContext,
    member: SocketAddr,
    state: &mut MemberState,
    result: std::io::Result<Answer>,
) {
    match result {
        Ok((announcement, reply)) if announcement.name == context.me => {
            on_own_name(context, member, state, &reply)
        }
        Ok(answer) => on_peer_answer(context, member, state, answer),
        Err(error) => on_failure(context, member, state, &error),
    }
}

/// Handles an answer that carries this node's own name. The answer comes from this process, or from another node with
/// the same name.
fn on_own_name(
    context: &PeerContext,
    member: SocketAddr,
    state: &mut MemberState,
    reply: &protocol::ResponseHead,
) {
    state.is_me = reply.instance == Some(context.instance);
    state.heard = Some(Instant::now());
    state.failures = 0;

    if state.is_me {
        return;
    }

    let is_new_conflict = lock(&context.name_conflicts).insert(member);
    if is_new_conflict {
        tracing::warn!(
            event = "node_name_taken",
            node = %context.me,
            address = %member,
            "another node has the same name as this one, so they share no blocks; \
             hint: behind NAT, such as a container's published port, set OSSC_PEERS_ADVERTISE to the host's \
             address; otherwise give each its own --peers-node"
        );
    }
}

fn on_peer_answer(context: &PeerContext, member: SocketAddr, state: &mut MemberState, answer: Answer) {
    let (announcement, reply) = answer;
    lock(&context.members).add(reply.members);
    lock(&context.name_conflicts).remove(&member);

    if state.name.is_none() {
        tracing::info!(
            event = "peer_discovered",
            node = %announcement.name,
            address = %member,
            "peer discovered"
        );
    }
    state.heard = Some(Instant::now());
    state.failures = 0;
    state.name = Some(announcement.name.clone());

    lock(&context.addresses).insert(announcement.name.clone(), member);
    context.scheduler().on_announcement(announcement, Instant::now());
    context.wake();
}

fn on_failure(context: &PeerContext, member: SocketAddr, state: &mut MemberState, error: &std::io::Error) {
    tracing::debug!(event = "peer_poll_failed", %error, address = %member, "poll of a peer failed");
    if let Some(refusal) = Refusal::from_io_error(error) {
        context.refusals.on_refused_by(member, &refusal);
    }

    state.failures = state.failures.saturating_add(1);
    if let Some(name) = &state.name {
        if error.kind() == ErrorKind::TimedOut {
            context.scheduler().on_poll_timeout(name, Instant::now());
        } else {
            context.scheduler().on_poll_failure(name);
        }
    }

    let is_silent_for_long = state.heard.is_some_and(|heard| heard.elapsed() > GONE_TIMEOUT);
    if state.failures >= MAX_FAILURES && is_silent_for_long {
        // Keep `asked`, so that the member is not polled at once like a new member.
        let failed = MemberState {
            asked: state.asked,
            failures: state.failures,
            gone_since: Some(Instant::now()),
            ..MemberState::default()
        };
        let previous = std::mem::replace(state, failed);
        previous.on_gone(context);
    }
}

/// How often to resolve the seeds.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// How often to retry while a seed does not resolve.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves the seeds. Returns their addresses, and when to resolve them again.
///
/// One DNS name may resolve to all nodes, as the name of a headless service in Kubernetes does.
async fn look_up(context: &PeerContext, seeds: &[String]) -> (BTreeSet<SocketAddr>, Instant) {
    let now = Instant::now();
    let mut found = BTreeSet::new();
    let mut interval = RESOLVE_INTERVAL;

    for seed in seeds {
        match tokio::net::lookup_host(seed).await {
            Ok(addresses) => found.extend(addresses),
            Err(error) => {
                interval = RETRY_INTERVAL;
                *lock(&context.discovery_failure) =
                    Some(format!("cannot resolve {seed}: {error}; hint: check OSSC_PEERS"));
                tracing::debug!(
                    event = "seed_lookup_failed",
                    %error,
                    seed,
                    "cannot resolve the address of a seed; retrying"
                );
            }
        }
    }

    (found, now + interval)
}
