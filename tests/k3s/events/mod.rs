//! What happens to a cluster in a year.

mod boards;
mod house;
mod jobs;
mod rollouts;

use crate::scene::Scene;

pub struct Event {
    pub name: &'static str,
    pub what: &'static str,
    /// Stock K3s has it, too.
    pub on_stock: bool,
    /// When it returns, every board is on.
    pub happens: fn(&mut Scene<'_>),
}

const fn both(name: &'static str, what: &'static str, happens: fn(&mut Scene<'_>)) -> Event {
    Event { name, what, on_stock: true, happens }
}

const fn ours(name: &'static str, what: &'static str, happens: fn(&mut Scene<'_>)) -> Event {
    Event { name, what, on_stock: false, happens }
}

/// In the order of a whole run.
pub const EVENTS: &[Event] = &[
    ours("upgrade", "`upgrade --k3s`", rollouts::upgrade),
    both("idle", "nothing, for 5 minutes", jobs::idle),
    both("slow-k3s", "a server's K3s takes 90 s to restart", boards::slow_k3s),
    both("worker-k3s-away", "the worker's K3s is away for 43 s", boards::worker_k3s_away),
    both("reboot", "`systemctl reboot`, back after 55 s", boards::reboot),
    both("dead-server", "the server with the controllers dies", boards::dead_server),
    both("dead-server-of-worker", "the worker's server dies", boards::dead_server_of_worker),
    both("dead-worker", "the worker dies", boards::dead_worker),
    ours("out-of-service", "the way out for pods that wait", boards::out_of_service),
    both("switch-off", "the switch is off for 60 s", house::switch_off),
    both("power-cut", "no power; boards return after 0, 30 and 120 s", house::power_cut),
    ours("new-addresses", "no power; all get new addresses", house::new_addresses),
    ours("budget", "`reboot` against a budget", rollouts::budget),
    ours("drain", "`reboot` of a server and the worker", rollouts::drain),
    ours("certificates", "K3s' certificates are renewed", rollouts::certificates),
    ours("token", "`token rotate`", rollouts::token),
    ours("tolerations", "pods with the former 12 s", jobs::tolerations),
    ours("restore", "`restore`, with one server off", jobs::restore),
    ours("new-card", "a new card, whose first start loses its power", jobs::new_card),
    ours("encryption", "`flags set secrets-encryption true`", rollouts::encryption),
];
