//! Finds settings that still need something from the operator: a file, a reboot or a clean-up.

use std::collections::BTreeSet;

use crate::conditions::condition::{Kind, Severity};
use crate::conditions::tracker::Finding;
use crate::rollout::{RolloutBoard, RolloutView};
use k3s_server_base::formatting::{one_line, shell_word};
use k3s_server_k3s::objects::{find_stored, range_of};
use k3s_server_settings::critical_flags::{ClusterFlags, Flag};
use k3s_server_store::apply;
use k3s_server_store::mvcc::{ReadTxn, StoreError};

/// The label of the DaemonSets that ServiceLB creates.
const SERVICELB_LABEL: &str = "svccontroller.k3s.cattle.io/svcname";

/// Returns a previous `servicelb-namespace` that still has DaemonSets of ServiceLB.
pub(crate) fn old_servicelb_namespace(store: &ReadTxn) -> Result<Option<String>, StoreError> {
    let record = apply::flags(store)?.and_then(|bytes| ClusterFlags::decode(&bytes).ok());
    let Some(record) = record else { return Ok(None) };
    let current = record.value(Flag::ServicelbNamespace).map(|value| value.text());

    for namespace in record.previous_values(Flag::ServicelbNamespace).iter().map(|it| it.text()) {
        if current.as_ref() == Some(&namespace) {
            continue;
        }

        let directory = format!("/registry/daemonsets/{namespace}/");
        let prefix = format!("{directory}svclb-");
        if find_stored(store, &range_of(&directory), |key| key.starts_with(prefix.as_bytes()))?
            .is_some()
        {
            return Ok(Some(namespace));
        }
    }

    Ok(None)
}

pub(crate) fn evaluate(view: &RolloutView, old_servicelb_namespace: Option<&str>) -> Vec<Finding> {
    let mut findings: Vec<_> = view.boards.iter().filter_map(missing_files).collect();

    // The operator's part begins when the rollout has reached all boards.
    let is_rolling_out = view.rollout.as_ref().is_some_and(|rollout| rollout.is_active());
    let severity = if is_rolling_out { Severity::Notice } else { Severity::Warning };
    let remaining = [reboot_needed(&view.boards), old_servicelb_namespace.map(old_servicelb)];
    findings.extend(remaining.into_iter().flatten().map(|finding| finding.with(severity)));

    findings
}

fn missing_files(board: &RolloutBoard) -> Option<Finding> {
    let missing = &board.state.as_ref()?.probe.missing_files.as_ref()?.configured;
    if missing.is_empty() {
        return None;
    }

    let name = one_line(&board.name);
    let files: Vec<_> = missing.iter().map(|file| one_line(&file.to_string())).collect();
    let sentence = format!("{name} lacks {}", files.join(", and "));
    let fix = format!(
        "copy each file to {name}, and run `k3s-server restart {}` on a server\nor remove \
         its setting",
        shell_word(&name)
    );
    Some(Finding::new(Kind::InputFileMissing, sentence, &fix).on(&name))
}

fn reboot_needed(boards: &[RolloutBoard]) -> Option<Finding> {
    let mut names = Vec::new();
    let mut keys = BTreeSet::new();
    for board in boards {
        if let Some(state) = &board.state
            && !state.reboot_keys.is_empty()
        {
            names.push(shell_word(&board.name));
            keys.extend(state.reboot_keys.iter().map(|key| one_line(key)));
        }
    }
    if names.is_empty() {
        return None;
    }

    let keys = Vec::from_iter(keys).join(", ");
    let sentence =
        format!("The change of {keys} is complete only after a reboot of {}", names.join(", "));
    let fix = format!("run `k3s-server reboot {}`", names.join(" "));
    Some(Finding::new(Kind::RebootNeeded, sentence, &fix))
}

fn old_servicelb(namespace: &str) -> Finding {
    let namespace = shell_word(namespace);
    let sentence =
        format!("ServiceLB's previous pods in {namespace} keep the ports that its new pods need");
    let fix = format!("run `kubectl delete daemonset -n {namespace} -l {SERVICELB_LABEL}`");
    Finding::new(Kind::OldServiceLb, sentence, &fix)
}
