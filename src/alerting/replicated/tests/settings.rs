//! Defaults and rule files of nodes whose settings differ.

use super::*;
use crate::messages::{ReleaseFiles, SetDefaults, SetFirstFiles};
use crate::replicated::defaults::{NodeDefaults, configured};
use metrolith_config::{Config, LiveConfig};

fn change(fixture: &Fixture, node: u64, interval: &str, members: &[u64]) -> Option<SetDefaults> {
    let mut config = Config::default();
    let builtin = configured(&config);
    config.set("evaluation_interval", interval).unwrap();
    let defaults = NodeDefaults::new(NodeId(node), &LiveConfig::from(config));
    defaults.change(&fixture.handle.read(), &builtin, |node| members.contains(&node.0))
}

fn interval(fixture: &Fixture, name: &str) -> i64 {
    fixture.handle.group(&key("f", name)).unwrap().definition.interval_ms / 1000
}

#[test]
fn the_last_changed_defaults_apply_and_stay() {
    let (mut fixture, members) = (Fixture::new(RULES), [1, 2, 3]);
    fixture.run(&RaiseLevel { level: metrolith_catalog::meta::protocol::ALERTING_SECTIONS }).unwrap();
    let nodes = [(1, "10s"), (2, "20s"), (3, "1m")];
    for command in nodes.map(|(node, interval)| change(&fixture, node, interval, &members).unwrap()) {
        fixture.run(&command).unwrap();
    }
    assert_eq!(interval(&fixture, "g"), 20, "the node without a setting gives way");
    assert_eq!(nodes.map(|(node, interval)| change(&fixture, node, interval, &members)), [None, None, None]);
    assert!(change(&fixture, 3, "1m", &[3]).is_some(), "the settings of a node that has left do not stay");

    let unset = change(&fixture, 1, "1m", &members).unwrap();
    fixture.set_rule_file("f", "groups: [{name: g, interval: 5s}, {name: new}]");
    assert_eq!(interval(&fixture, "new"), 20, "not the default of the proposing node");
    fixture.run(&unset).unwrap();
    assert_eq!((interval(&fixture, "g"), interval(&fixture, "new")), (5, 60), "the edit in between stays");
    let restored = fixture.restored_from_snapshot();
    assert_eq!(*restored.read(), *fixture.handle.read());
}

#[test]
fn no_node_takes_away_the_files_of_another() {
    let (mut fixture, key) = (Fixture::new(RULES), key("f", "g"));
    let groups = vec![(key.clone(), Definition::clone(&fixture.handle.group(&key).unwrap().definition))];
    let files = SetFiles { node: NodeId(2), digest: 8, groups };
    assert_eq!(fixture.run(&SetFirstFiles::of(&files)), Err(CommandRejection::Stale));
    fixture.run(&files).unwrap();
    for (node, remaining) in [(3, 2), (2, 1), (1, 0)] {
        assert_eq!(fixture.run(&ReleaseFiles { nodes: vec![node] }), Ok(remaining));
        assert_eq!(fixture.handle.group(&key).is_some(), remaining > 0);
    }
    fixture.run(&SetFirstFiles::of(&files)).unwrap();
    assert!(fixture.handle.group(&key).is_some());
}
