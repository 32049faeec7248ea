//! Marker files: how releases up to 0.1.2 store a node's state, with one small text file for each part.
//! Releases up to 0.1.5 write them too, below format version 9. This build only reads and removes them.

use std::collections::BTreeMap;
use std::str::FromStr;

use crate::cluster_id::ClusterId;
use crate::fence::{Fence, Reason};
use crate::progress::Sighting;
use crate::state::{NEVER, State};

const RECOVERING: &str = "FIRN-RECOVERING";
const FORKED: &str = "FIRN-FORKED";
const COPY: &str = "FIRN-COPY";
pub(crate) const CLUSTER_EXISTS: &str = "FIRN-CLUSTER-EXISTS";
const REMOVED: &str = "FIRN-REMOVED";
const BEHIND: &str = "FIRN-BEHIND";
const ERASING: &str = "FIRN-ERASING";
const FOUNDED: &str = "FIRN-FOUNDED";
const REJOINED: &str = "FIRN-REJOINED";
const STANDBY: &str = "FIRN-STANDBY";
const LOGIN: &str = "FIRN-LOGIN";
const PREDECESSORS: &str = "FIRN-PREDECESSORS";
const KNOWN: &str = "FIRN-KNOWN";
const SEEDS: &str = "FIRN-SEEDS";
const MEMBERS: &str = "FIRN-MEMBERS";
const TERMS: &str = "FIRN-TERMS";
const SHARDS: &str = "FIRN-SHARDS";

/// All marker files.
pub(crate) const NAMES: [&str; 17] = [
    RECOVERING,
    FORKED,
    COPY,
    CLUSTER_EXISTS,
    REMOVED,
    BEHIND,
    ERASING,
    FOUNDED,
    REJOINED,
    STANDBY,
    LOGIN,
    PREDECESSORS,
    KNOWN,
    SEEDS,
    MEMBERS,
    TERMS,
    SHARDS,
];

/// The markers that fence a node. If several exist, the first in this list wins.
const FENCES: [(&str, Reason); 5] = [
    (RECOVERING, Reason::Unfinished),
    (FORKED, Reason::Diverged),
    (COPY, Reason::Copy),
    (CLUSTER_EXISTS, Reason::SecondCluster),
    (REMOVED, Reason::Removed),
];

/// Releases up to 0.1.2 stored advice after a fence's evidence. It starts with one of these texts, and is cut off when
/// the marker is read.
const OLD_ADVICE: [&str; 2] = [
    ". It has stopped, and its data is kept",
    ". To add it again",
];

/// The text of each marker that exists.
pub(crate) type Markers = BTreeMap<&'static str, String>;

fn marker_of(reason: Reason) -> &'static str {
    let listed = FENCES.iter().find(|(_, listed)| *listed == reason);
    listed.map_or(FORKED, |(name, _)| name)
}

fn parse_pair<K: FromStr, V: FromStr>(line: &str) -> Option<(K, V)> {
    let (key, value) = line.split_once(' ')?;
    Some((key.parse().ok()?, value.parse().ok()?))
}

fn parse_sighting(line: &str) -> Option<(u64, Sighting)> {
    let (node, rest) = line.split_once(' ')?;
    let (index, run) = parse_pair(rest)?;
    Some((node.parse().ok()?, Sighting { index, run }))
}

fn decode_fence(markers: &Markers, saved: Option<Fence>) -> Option<Fence> {
    let (name, mut reason) = FENCES
        .into_iter()
        .find(|(name, _)| markers.contains_key(name))?;
    let mut finding = markers[name].as_str();
    if saved
        .as_ref()
        .is_some_and(|saved| marker_of(saved.reason) == name && saved.finding == finding)
    {
        return saved;
    }
    for advice in OLD_ADVICE {
        finding = finding.split_once(advice).map_or(finding, |parts| parts.0);
    }
    if name == FORKED && finding.contains("has taken the place of") {
        reason = Reason::Replaced;
    }
    Some(Fence::new(reason, finding))
}

/// Converts marker files to a state. Fields that have no marker come from `saved`, the contents of the state file.
pub(crate) fn decode(markers: &Markers, saved: State) -> State {
    let text = |name: &str| markers.get(name).map_or("", String::as_str);
    let erasing = markers.get(ERASING).cloned();
    // If only the marker says that the node is being erased, an earlier release began that. Those releases erase a node
    // only after its removal.
    let was_removed = erasing.is_some() && saved.erasing.is_none();
    let predecessors = text(PREDECESSORS).split_whitespace();
    let mut state = State {
        fence: decode_fence(markers, saved.fence),
        behind: markers.get(BEHIND).cloned(),
        erasing,
        founded_at: markers.get(FOUNDED).cloned(),
        stays_learner: was_removed || markers.contains_key(REJOINED),
        standby_ms: markers.get(STANDBY).map(|ms| ms.parse().unwrap_or(NEVER)),
        logins: markers.get(LOGIN).cloned(),
        clone_of: saved.clone_of,
        replacement: saved.replacement,
        siblings: saved.siblings,
        predecessors: predecessors.filter_map(ClusterId::parse).collect(),
        known: text(KNOWN)
            .lines()
            .filter_map(|id| id.parse().ok())
            .collect(),
        seeds: text(SEEDS).lines().filter_map(parse_pair).collect(),
        members: text(MEMBERS).lines().filter_map(parse_sighting).collect(),
        terms: text(TERMS).lines().filter_map(parse_pair).collect(),
        shards: markers
            .get(SHARDS)
            .map(|all| all.lines().filter_map(parse_pair).collect()),
    };
    // Confirm a replacement that an earlier release has already run. Known members show that, because a replacement
    // starts with none, unless it was a clone first.
    if !state.known.is_empty()
        && state.fence.is_none()
        && state.clone_of.is_none()
        && let Some(replacement) = &mut state.replacement
    {
        replacement.is_confirmed = true;
    }
    state
}
