//! Generates the configuration file with which a new board, or a new SD card, joins this cluster.

use k3s_server_settings::critical_flags::{ClusterFlags, FlagValue, line};

/// The settings of the generated file.
pub struct NewBoard<'a> {
    /// The `node-name`. Without one, the board uses its host name.
    pub name: Option<&'a str>,
    /// The URL at which the board finds the cluster.
    pub server: &'a str,
    /// The cluster's token.
    pub token: &'a str,
    /// The cluster's critical flags, or `None` for a worker, whose K3s gets them from a server.
    pub flags: Option<&'a ClusterFlags>,
}

impl NewBoard<'_> {
    /// Returns the text of the file.
    pub fn file(&self) -> String {
        // A JSON string is also a valid YAML string.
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
