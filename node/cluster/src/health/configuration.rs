//! Health checks of the nodes' configuration: the warnings that each node reports, and conflicting addresses.

use dcache_protocol::checks::finding;
use dcache_protocol::control::{Finding, NodeStatus};
use std::collections::BTreeMap;

/// Returns the configuration findings of `nodes`.
pub(super) fn findings(nodes: &[NodeStatus]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut advertisers: BTreeMap<(&str, &str, &str), Vec<&str>> = BTreeMap::new();
    // A node that is not serving may have lost its last known addresses to another node.
    for node in nodes.iter().filter(|node| node.serves()) {
        let addresses = &node.addresses;
        let ports = [
            ("ADDR-01", "cluster", &addresses.cluster),
            ("ADDR-01", "peer", &addresses.peers),
            ("ADDR-02", "gateway", &addresses.gateway),
            ("ADDR-02", "control API", &addresses.control),
        ];
        for (check, port, address) in ports.into_iter().filter(|(.., address)| !address.is_empty()) {
            advertisers.entry((check, port, address.as_str())).or_default().push(&node.name);
        }
    }
    for ((check, port, address), names) in advertisers.into_iter().filter(|(_, names)| names.len() > 1) {
        let message = format!("{} advertise the same {port} address, {address}", names.join(", "));
        let hint = "restart each node with its own address: dcache node start --bind HOST";
        findings.push(finding(check, None, message, Some(hint.into())));
    }
    for node in nodes {
        for warning in node.report.iter().flat_map(|report| &report.config_warnings) {
            findings.push(finding("CONF-01", Some(&node.name), format!("{}: {warning}", node.name), None));
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::node;
    use dcache_protocol::NodeState;
    use dcache_protocol::control::NodeReport;

    fn messages(nodes: &[NodeStatus]) -> Vec<String> {
        findings(nodes).into_iter().map(|finding| format!("{} {}", finding.check, finding.message)).collect()
    }

    #[test]
    fn node_warnings_become_findings() {
        let report = NodeReport { config_warnings: vec!["--weight is ignored".into()], ..NodeReport::default() };
        let nodes = [NodeStatus { report: Some(report), ..node("n1", NodeState::Up, true, 1) }];
        assert_eq!(messages(&nodes), ["CONF-01 n1: --weight is ignored"]);
    }

    #[test]
    fn duplicate_addresses_of_serving_nodes_are_reported() {
        let mut nodes = ["n1", "n2", "n3"].map(|name| node(name, NodeState::Up, name != "n3", 1));
        for node in &mut nodes {
            node.addresses.cluster = "127.0.0.1:7400".into();
            node.addresses.peers = format!("{}:7402", node.name);
        }
        assert_eq!(messages(&nodes), ["ADDR-01 n1, n2 advertise the same cluster address, 127.0.0.1:7400"]);
    }
}
