//! Compares the choice with the manual's table of starts, and tests the remaining cases.

use super::Way::*;
use super::*;

const MANUAL: &str = include_str!("../../../../docs/reference/run.md");

/// The commands of the table that `run` carries out, each with whether its program can use the library.
const COMMANDS: [(&str, bool); 7] = [
    ("`run ENGINE ORG/NAME`", true),
    ("`run ENGINE URL`", true),
    ("`run ENGINE DIR`", true),
    ("`run --ld-preload on PROGRAM DIR`", true),
    ("`run --ld-preload off ENGINE DIR`", false),
    ("`run PROGRAM DIR`", false),
    ("the Connector's line", true),
];

/// An unprivileged known engine on a folder.
const ENGINE: Facts = Facts {
    privileges: Privileges::None,
    needs_more_than_locks: false,
    client: HubClient::None,
    has_other_user: false,
    is_offline: false,
    can_preload: true,
    may_fill_memory: true,
    is_first_load: false,
    may_have_layers: false,
};
const DISK: PlanFacts = PlanFacts { fills_memory: false, has_earlier_weights: false, has_only_layers: false };
const MEMORY: PlanFacts = PlanFacts { fills_memory: true, ..DISK };

/// A first start, in the words of the table.
#[derive(Debug, Clone, Copy)]
struct Start {
    command: &'static str,
    can_preload: bool,
    source: &'static str,
    place: &'static str,
}

impl Start {
    fn all() -> Vec<Self> {
        let mut starts = Vec::new();
        for (command, can_preload) in COMMANDS {
            for source in ["a bucket", "a hub", "compressed layers"] {
                for place in ["disk", "memory", "a tmpfs", "no room"] {
                    starts.push(Self { command, can_preload, source, place });
                }
            }
        }

        // A name is always a hub's. Connector mode asks for memory, and has no agent.
        starts.retain(|start| !start.names_hub_model() || start.source == "a hub");
        starts.retain(|start| !start.is_connector() || ["memory", "no room"].contains(&start.place));
        starts
    }

    fn names_hub_model(self) -> bool {
        self.command.contains("ORG/NAME")
    }

    fn is_connector(self) -> bool {
        self.command.contains("Connector")
    }

    /// The last two columns of the first row that matches: when the program starts, and where its files are.
    fn row(self) -> (&'static str, &'static str) {
        let rows = MANUAL.lines().skip_while(|line| *line != "|---|---|---|---|---|").skip(1);
        for row in rows.take_while(|line| line.starts_with('|')) {
            let columns: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
            let words = [self.command, self.source, self.place];
            let matches =
                |(column, word): (&&str, &str)| *column == "any" || column.split(", ").any(|it| it == word);

            if columns.iter().zip(words).all(matches) {
                return (columns[3], columns[4]);
            }
        }
        panic!("the manual has no row for {self:?}");
    }

    fn facts(self) -> (Facts, PlanFacts) {
        let facts = Facts {
            privileges: if self.place == "a tmpfs" { Privileges::Own } else { Privileges::None },
            needs_more_than_locks: ["memory", "a tmpfs"].contains(&self.place),
            client: if self.names_hub_model() { HubClient::Locking } else { HubClient::None },
            can_preload: self.can_preload,
            is_first_load: true,
            may_have_layers: self.source == "compressed layers",
            ..ENGINE
        };

        // Layers are unpacked into the model directory.
        let has_only_layers = self.source == "compressed layers";
        let fills_memory = self.place != "disk" && !has_only_layers;
        (facts, PlanFacts { fills_memory, has_only_layers, ..DISK })
    }
}

#[test]
fn the_first_way_is_the_one_in_the_manual() {
    for start in Start::all() {
        let (facts, plan) = start.facts();
        let way = choose(&facts, Some(plan));

        // An agent unpacks layers before it starts the program.
        let starts_at_once = matches!(way, Library | Locks) || way == Kernel && !plan.has_only_layers;
        let is_in_memory = way == Library && plan.fills_memory || way == Kernel;

        let (when, files) = start.row();
        assert_eq!(is_in_memory, files.starts_with("in memory"), "{start:?}: {way:?}");
        match when {
            "at once" | "after the download" => {
                assert_eq!(starts_at_once, when == "at once", "{start:?}: {way:?}")
            }
            // The load to the disk fails.
            _ => assert_eq!(start.place, "no room", "{start:?}: {way:?}"),
        }
    }
}

#[test]
fn the_library_comes_first_only_where_it_gains_something() {
    let agent = Facts { privileges: Privileges::Own, ..ENGINE };
    let vllm = Facts { client: HubClient::Locking, ..ENGINE };
    let llama = Facts { client: HubClient::Online, ..ENGINE };
    let update = |plan| PlanFacts { has_earlier_weights: true, ..plan };

    for (facts, plan, expected) in [
        (ENGINE, Some(DISK), Library),
        (ENGINE, Some(update(DISK)), DownloadFirst),
        (ENGINE, Some(update(MEMORY)), Library),
        // The source is down, or an agent serves the directory.
        (ENGINE, None, DownloadFirst),
        (vllm, Some(DISK), Locks),
        (vllm, Some(MEMORY), Library),
        (llama, Some(DISK), DownloadFirst),
        (llama, Some(MEMORY), Library),
        (agent, Some(DISK), Kernel),
        (agent, Some(MEMORY), Kernel),
        (Facts { privileges: Privileges::Sudo, ..ENGINE }, Some(MEMORY), Kernel),
    ] {
        assert_eq!(choose(&facts, plan), expected, "{facts:?}, {plan:?}");
    }
}

#[test]
fn without_a_plan_the_way_follows_from_the_facts() {
    use super::{HubClient as C, Privileges as P};

    for (privileges, client, needs_more_than_locks, is_offline, has_other_user, expected) in [
        (P::Own, C::None, false, false, false, Kernel),
        (P::Own, C::Offline, false, false, false, Kernel),
        (P::Own, C::Online, true, false, false, Kernel),
        (P::Own, C::Locking, false, false, false, Locks),
        (P::Own, C::Locking, false, true, true, Kernel),
        (P::Own, C::Locking, true, false, false, Kernel),
        (P::Sudo, C::None, false, false, false, Kernel),
        (P::Sudo, C::Locking, false, false, false, Locks),
        (P::Sudo, C::Locking, false, false, true, Kernel),
        (P::Sudo, C::Locking, true, false, false, Kernel),
        (P::None, C::Locking, true, false, false, Locks),
        (P::None, C::Locking, false, false, true, DownloadFirst),
        (P::None, C::Locking, false, true, true, DownloadFirst),
        (P::None, C::Online, false, false, false, DownloadFirst),
        (P::None, C::Online, false, false, true, DownloadFirst),
        (P::None, C::None, false, false, true, DownloadFirst),
        (P::None, C::Offline, false, false, true, DownloadFirst),
        (P::None, C::None, false, true, false, DownloadFirst),
    ] {
        let facts = Facts { privileges, client, needs_more_than_locks, is_offline, has_other_user, ..ENGINE };
        assert_eq!(choose(&facts, None), expected, "{facts:?}");
    }
}

#[test]
fn another_users_load_is_awaited_unless_the_program_can_fetch_the_rest() {
    let shared = Facts { has_other_user: true, ..ENGINE };
    assert!(Facts { client: HubClient::Online, ..shared }.has_nothing_to_load());
    assert!(Facts { is_offline: true, ..ENGINE }.has_nothing_to_load());

    // The other load may be a download, whose files are not there yet.
    assert!(!shared.has_nothing_to_load());
    assert!(!Facts { client: HubClient::Offline, ..shared }.has_nothing_to_load());
}

#[test]
fn a_cached_model_for_the_disk_starts_without_a_listing() {
    let vllm = Facts { client: HubClient::Locking, ..ENGINE };
    assert!(vllm.needs_plan());
    assert!(!Facts { may_fill_memory: false, ..vllm }.needs_plan());
    assert!(!Facts { is_offline: true, ..vllm }.needs_plan());
}

#[test]
fn a_first_load_into_a_folder_leaves_the_listing_to_the_loader() {
    let first = Facts { is_first_load: true, ..ENGINE };
    assert!(!first.needs_plan());
    assert_eq!(choose(&first, None), Library);

    // For these starts, the listing decides whether the library comes first.
    for facts in [Facts { may_have_layers: true, ..first }, Facts { client: HubClient::Online, ..first }] {
        assert!(facts.needs_plan(), "{facts:?}");
    }

    for facts in [
        Facts { can_preload: false, ..first },
        Facts { is_offline: true, ..first },
        Facts { privileges: Privileges::Own, ..first },
    ] {
        assert_ne!(choose(&facts, None), Library, "{facts:?}");
    }
}
