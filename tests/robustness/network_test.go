package robustness

// This file connects the servers: one network namespace for each, on a bridge in the driver's own
// namespace.

import (
	"fmt"
	"os/exec"
	"testing"
)

const (
	clientPort  = 2379
	peerPort    = 2380
	metricsPort = 2381
)

// host is the network namespace of one server, numbered from 1.
type host int

func (h host) name() string    { return fmt.Sprintf("pi-%d", h) }
func (h host) address() string { return fmt.Sprintf("10.79.0.%d", h) }

func (h host) port(port int) string { return fmt.Sprintf("%s:%d", h.address(), port) }

func shell(t *testing.T, format string, arguments ...any) {
	t.Helper()
	script := fmt.Sprintf(format, arguments...)
	if output, err := exec.Command("sh", "-ec", script).CombinedOutput(); err != nil {
		t.Fatalf("%s: %v: %s", script, err, output)
	}
}

// newHosts creates the bridge and the namespaces, and removes them at the end of the test.
func newHosts(t *testing.T, count int) []host {
	shell(t, `ip link set lo up
		ip link add br0 address 02:79:00:00:00:fe type bridge
		ip addr add 10.79.0.254/24 dev br0
		ip link set br0 up`)
	t.Cleanup(func() { shell(t, "ip link del br0") })
	var hosts []host
	for h := host(1); int(h) <= count; h++ {
		shell(t, `ip netns add %[1]s
			ip link add %[1]s type veth peer name eth0 netns %[1]s
			ip link set %[1]s master br0 up
			ip -n %[1]s link set lo up
			ip -n %[1]s addr add %[2]s/24 dev eth0
			ip -n %[1]s link set eth0 up`, h.name(), h.address())
		t.Cleanup(func() { shell(t, "ip link del %[1]s; ip netns del %[1]s", h.name()) })
		// etcd's recording client cannot use TLS, and k3s-server serves plain HTTP only on loopback.
		shell(t, "ip netns exec %s sh -c 'echo 1 >/proc/sys/net/ipv4/conf/eth0/route_localnet'", h.name())
		h.nft(t, fmt.Sprintf(`add table ip lab
			add chain ip lab clients { type nat hook prerouting priority -100; }
			add rule ip lab clients tcp dport %d dnat to 127.0.0.1
			add chain ip lab faults { type filter hook input priority 0; }`, clientPort))
		hosts = append(hosts, h)
	}
	return hosts
}

func (h host) nft(t *testing.T, commands string) {
	t.Helper()
	shell(t, "ip netns exec %s nft '%s'", h.name(), commands)
}

// blockConnectionsFrom drops the connections that the other host opens to this host's peer port.
// Connections in the opposite direction, and those of clients, keep working.
func (h host) blockConnectionsFrom(t *testing.T, other host) {
	h.nft(t, fmt.Sprintf("add rule ip lab faults ip saddr %s tcp dport %d drop", other.address(), peerPort))
}

func (h host) unblock(t *testing.T) { h.nft(t, "flush chain ip lab faults") }
