//! Tests pod networking: sends a packet between two network namespaces, and checks the veths of
//! running pods.
//!
//! The test's namespaces are unnamed and have no link to the board's network. The kernel removes
//! them when their last descriptor is closed, however this process exits.

use std::fs::{self, File};
use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};

use super::finding::{DoctorFinding, TestResult};

/// Addresses from the range that is reserved for documentation.
const ADDRESSES: [&str; 2] = ["192.0.2.1", "192.0.2.2"];

/// A bridge starts forwarding only some time after its port comes up.
const TRIES: u32 = 50;
const TRY: Duration = Duration::from_millis(100);

/// Runs the packet test. The calling thread stays in another network namespace afterwards.
pub(super) fn bridged_veth() -> DoctorFinding {
    let finding = |result, found: String| DoctorFinding::new("pod network", result, found);
    let Err(error) = send_through_a_bridge() else {
        return finding(TestResult::Ok, "a packet passed two veths and a bridge".to_owned());
    };
    if error.kind() == io::ErrorKind::PermissionDenied {
        finding(TestResult::Untested, "a network namespace needs root".to_owned())
    } else if error.kind() == io::ErrorKind::NotFound {
        finding(TestResult::Untested, "needs the program `ip` of the package iproute2".to_owned())
    } else {
        finding(TestResult::Failed, error.to_string()).fix(
            "reboot if the kernel was upgraded; otherwise install a kernel with the modules veth \
             and bridge",
        )
    }
}

fn send_through_a_bridge() -> io::Result<()> {
    let node = enter_new_namespace()?;
    ip("link add cni0 type bridge")?;
    ip("link set cni0 up")?;

    let sender = pod(&node, 0)?;
    let receiver = pod(&node, 1)?;
    receiver.set_read_timeout(Some(TRY))?;

    for _ in 0..TRIES {
        let sent = receiver.local_addr().and_then(|to| sender.send_to(b"doctor", to));
        if sent.is_ok() && receiver.recv(&mut [0; 8]).is_ok() {
            return Ok(());
        }
    }
    Err(io::Error::other("no packet passed from one veth through a bridge to another"))
}

/// Returns a socket in a new namespace whose veth is attached to the node's bridge.
fn pod(node: &File, number: usize) -> io::Result<UdpSocket> {
    let own = enter_new_namespace()?;
    let address = ADDRESSES[number];
    let of_node = format!("/proc/{}/fd/{}", std::process::id(), node.as_raw_fd());
    ip(&format!("link add eth0 type veth peer name veth{number} netns {of_node}"))?;
    setns(node, CloneFlags::CLONE_NEWNET)?;
    ip(&format!("link set veth{number} master cni0 up"))?;
    setns(own, CloneFlags::CLONE_NEWNET)?;
    ip(&format!("address add {address}/24 dev eth0"))?;
    ip("link set eth0 up")?;
    UdpSocket::bind((address, 0))
}

fn enter_new_namespace() -> io::Result<File> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    File::open("/proc/thread-self/ns/net")
}

/// Runs `ip` in the network namespace of the calling thread.
fn ip(line: &str) -> io::Result<()> {
    let output = Command::new("ip").args(line.split(' ')).stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("`ip {line}`: {}", stderr.trim())))
}

/// Checks that the veths of running pods are still attached to a bridge. A network manager sees
/// only the board's own namespace, so the packet test cannot reveal that it detaches veths. Returns
/// `None` if flannel has not created its bridge yet.
pub(super) fn running_pods(root: &Path) -> Option<DoctorFinding> {
    let interfaces = root.join("sys/class/net");
    interfaces.join("cni0").exists().then_some(())?;
    let all = fs::read_dir(interfaces).ok()?.flatten();
    let veths: Vec<_> =
        all.filter(|one| one.file_name().as_encoded_bytes().starts_with(b"veth")).collect();
    let bridged = veths.iter().filter(|veth| veth.path().join("master").exists()).count();
    let found = format!("{bridged} of {} veths of this board are in a bridge", veths.len());
    Some(if bridged == veths.len() {
        DoctorFinding::new("pods", TestResult::Ok, found)
    } else {
        DoctorFinding::new("pods", TestResult::Warning, found).fix(
            "install k3s-server-board, which stops NetworkManager and networkd from managing \
             veths, and reboot",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::tests::Tree;
    use super::*;

    #[test]
    fn a_veth_that_has_left_the_bridge_is_noticed() {
        let tree = Tree::new();
        tree.write("sys/class/net/eth0/mtu", "1500");
        tree.write("sys/class/net/veth1a/master/mtu", "1450");
        assert_eq!(running_pods(tree.root()), None);
        tree.write("sys/class/net/cni0/mtu", "1450");
        assert_eq!(running_pods(tree.root()).unwrap().result, TestResult::Ok);
        tree.write("sys/class/net/veth2b/mtu", "1450");
        let found = running_pods(tree.root()).unwrap();
        assert_eq!((found.result, &found.found[..6]), (TestResult::Warning, "1 of 2"));
    }
}
