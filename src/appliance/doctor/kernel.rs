//! Checks that the running kernel has the features that K3s needs, without loading any module.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use flate2::read::GzDecoder;

use super::finding::{DoctorFinding, TestResult};

/// The module name and configuration option of each feature that containerd, flannel, kube-proxy or
/// network policies need.
const FEATURES: [(&str, &str); 15] = [
    ("overlay", "OVERLAY_FS"),
    ("bridge", "BRIDGE"),
    ("br_netfilter", "BRIDGE_NETFILTER"),
    ("veth", "VETH"),
    ("vxlan", "VXLAN"),
    ("nf_conntrack", "NF_CONNTRACK"),
    ("nf_nat", "NF_NAT"),
    ("xt_MASQUERADE", "NETFILTER_XT_TARGET_MASQUERADE"),
    ("xt_addrtype", "NETFILTER_XT_MATCH_ADDRTYPE"),
    ("xt_comment", "NETFILTER_XT_MATCH_COMMENT"),
    ("xt_conntrack", "NETFILTER_XT_MATCH_CONNTRACK"),
    ("xt_mark", "NETFILTER_XT_MARK"),
    ("xt_multiport", "NETFILTER_XT_MATCH_MULTIPORT"),
    ("xt_statistic", "NETFILTER_XT_MATCH_STATISTIC"),
    ("ip_set", "IP_SET"),
];

/// The two packet filters that K3s' iptables can use. It prefers the first.
const FILTERS: [[(&str, &str); 2]; 2] = [
    [("nf_tables", "NF_TABLES"), ("nft_compat", "NFT_COMPAT")],
    [("ip_tables", "IP_NF_IPTABLES"), ("iptable_nat", "IP_NF_NAT")],
];

/// The kubelet does not start without these controllers.
const CONTROLLERS: [&str; 4] = ["cpu", "cpuset", "memory", "pids"];

/// Returns the release of the running kernel.
pub(super) fn release(root: &Path) -> String {
    let release = fs::read_to_string(root.join("proc/sys/kernel/osrelease"));
    release.unwrap_or_default().trim().to_owned()
}

/// Checks that each feature is built in, loaded, or installed as a module of the running kernel. An
/// `=m` in the kernel configuration is not enough, because an upgrade may have removed the module
/// file.
pub(super) fn features(root: &Path) -> DoctorFinding {
    let release = release(root);
    let modules = modules(root, &release);
    let options = options(root, &release);
    if modules.is_none() && options.is_none() {
        let found = format!("cannot find the modules or the configuration of kernel {release}");
        return DoctorFinding::new("kernel", TestResult::Untested, found);
    }

    let kernel =
        Kernel { root, modules: modules.unwrap_or_default(), options: options.unwrap_or_default() };
    let complete_filter = FILTERS.into_iter().find(|filter| kernel.missing(filter).is_empty());
    let filter = complete_filter.unwrap_or(FILTERS[0]);

    let missing = [kernel.missing(&FEATURES), kernel.missing(&filter)].concat();
    if missing.is_empty() {
        let found = format!("has the {} modules that K3s needs", FEATURES.len() + filter.len());
        return DoctorFinding::new("kernel", TestResult::Ok, found);
    }

    DoctorFinding::new("kernel", TestResult::Failed, format!("lacks {}", missing.join(", "))).fix(
        "reboot if the kernel was upgraded; otherwise install a kernel that has these \
             modules",
    )
}

/// The installed modules and the build configuration of the running kernel.
struct Kernel<'a> {
    root: &'a Path,
    modules: BTreeSet<String>,
    options: String,
}

impl Kernel<'_> {
    /// Returns the module names of the `features` that this kernel lacks.
    fn missing(&self, features: &[(&'static str, &str)]) -> Vec<&'static str> {
        features
            .iter()
            .filter(|(module, option)| !self.has(module, option))
            .map(|(module, _)| *module)
            .collect()
    }

    fn has(&self, module: &str, option: &str) -> bool {
        let built_in = format!("CONFIG_{option}=y");

        self.modules.contains(module)
            || self.root.join("sys/module").join(module).exists()
            || self.options.lines().any(|line| line == built_in)
    }
}

fn modules(root: &Path, release: &str) -> Option<BTreeSet<String>> {
    let read = |name| fs::read_to_string(root.join("lib/modules").join(release).join(name));
    let lists = read("modules.dep").ok()? + "\n" + &read("modules.builtin").unwrap_or_default();
    // `kernel/net/bridge/bridge.ko.xz: kernel/net/802/stp.ko.xz`
    let name = |line: &str| {
        let (path, _) = line.split_once(".ko")?;
        Some(path.rsplit('/').next()?.replace('-', "_"))
    };
    Some(lists.lines().filter_map(name).collect())
}

fn options(root: &Path, release: &str) -> Option<String> {
    let packed = File::open(root.join("proc/config.gz"));
    let own = packed.and_then(|file| io::read_to_string(GzDecoder::new(file)));
    own.or_else(|_| fs::read_to_string(root.join(format!("boot/config-{release}")))).ok()
}

/// Checks the cgroup controllers. `memory_fix` says how to enable the memory controller, if it is
/// known to be disabled.
pub(super) fn cgroups(root: &Path, memory_fix: Option<&str>) -> DoctorFinding {
    let offered = fs::read_to_string(root.join("sys/fs/cgroup/cgroup.controllers"));
    let found = match offered {
        Ok(offered) => {
            let lacks = |name: &&str| !offered.split_whitespace().any(|one| one == *name);
            let missing: Vec<_> = CONTROLLERS.into_iter().filter(lacks).collect();
            if missing.is_empty() {
                let found = format!("v2 with {}", CONTROLLERS.join(", "));
                return DoctorFinding::new("cgroups", TestResult::Ok, found);
            }
            format!("v2 without {}: the kubelet does not start", missing.join(", "))
        }
        Err(_) => "no cgroup v2, which the kubelet needs since Kubernetes 1.35".to_owned(),
    };
    DoctorFinding::new("cgroups", TestResult::Failed, found).fix(memory_fix.unwrap_or(
        "remove `cgroup_disable` and `systemd.unified_cgroup_hierarchy=0` from the kernel's \
         command line, and reboot",
    ))
}

#[cfg(test)]
mod tests {
    use super::super::tests::Tree;
    use super::*;

    #[test]
    fn a_module_counts_when_the_running_kernel_can_load_it() {
        let tree = Tree::new();
        tree.write("proc/sys/kernel/osrelease", "6.18.1\n");
        assert_eq!(features(tree.root()).result, TestResult::Untested);

        let config = FEATURES.map(|(_, option)| format!("CONFIG_{option}=m\n")).concat();
        tree.write("boot/config-6.18.1", &config.replace("OVERLAY_FS=m", "OVERLAY_FS=y"));
        let rest = FEATURES[5..].iter().map(|(module, _)| format!("kernel/{module}.ko.xz:\n"));
        let listed = rest.collect::<String>() + "kernel/bridge.ko.xz: kernel/vxlan.ko.xz\n";
        tree.write("lib/modules/6.18.1/modules.dep", &listed);
        tree.write("lib/modules/6.18.1/modules.builtin", "kernel/net/br-netfilter.ko\n");
        tree.write("lib/modules/6.18.2/modules.dep", "kernel/vxlan.ko.xz:\n");
        let found = features(tree.root());
        assert_eq!(
            (found.result, found.found.as_str()),
            (TestResult::Failed, "lacks veth, vxlan, nf_tables, nft_compat")
        );

        tree.write("sys/module/ip_tables/refcnt", "0\n");
        tree.write("sys/module/iptable_nat/refcnt", "0\n");
        tree.write("sys/module/veth/refcnt", "0\n");
        tree.write("lib/modules/6.18.1/modules.dep", &(listed + "kernel/vxlan.ko:\n"));
        assert_eq!(features(tree.root()).result, TestResult::Ok);
    }

    #[test]
    fn the_kubelet_needs_cgroup_v2_with_its_controllers() {
        let tree = Tree::new();
        assert_eq!(cgroups(tree.root(), None).result, TestResult::Failed);
        tree.write("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io pids\n");
        let found = cgroups(tree.root(), Some("that word"));
        assert!(found.found.starts_with("v2 without memory:"), "{found}");
        assert_eq!((found.result, found.fix.as_deref()), (TestResult::Failed, Some("that word")));
        tree.write("sys/fs/cgroup/cgroup.controllers", "cpuset cpu io memory pids\n");
        assert_eq!(cgroups(tree.root(), None).result, TestResult::Ok);
    }
}
