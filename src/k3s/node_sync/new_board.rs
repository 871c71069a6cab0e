//! Writes the configuration file with which a new board, or a new card, joins this cluster.

use k3s_server_settings::critical_flags::{ClusterFlags, FlagValue, line};

/// What the file says.
pub struct NewBoard<'a> {
    /// Its `node-name`; without one it takes its host name.
    pub name: Option<&'a str>,
    /// The URL by which it finds the cluster.
    pub server: &'a str,
    /// The cluster's.
    pub token: &'a str,
    /// The cluster's critical flags; `None` for a worker, whose K3s gets them from a server.
    pub flags: Option<&'a ClusterFlags>,
}

impl NewBoard<'_> {
    /// The file's text.
    pub fn file(&self) -> String {
        // JSON's way of quoting is one of YAML's.
        let quoted = |key: &str, text: &str| format!("{key}: {}", serde_json::Value::from(text));
        let mut lines = vec![
            "# /etc/k3s/config.yaml, or k3s-server.yaml on the boot partition of a new card."
                .into(),
            "# The token gives full access to the cluster.".into(),
            quoted("server", self.server),
            quoted("token", self.token),
        ];
        lines.extend(self.name.map(|name| quoted("node-name", name)));
        match self.flags {
            Some(flags) => {
                let sides = flags.sides();
                let set = sides.filter(|(flag, side)| {
                    FlagValue::default_of(*flag).as_ref() != Some(side.value())
                });
                lines.extend(set.map(|(flag, side)| line(flag, side.value())));
            }
            None => lines.push("agent: true".into()),
        }
        lines.iter().map(|line| format!("{line}\n")).collect()
    }
}
