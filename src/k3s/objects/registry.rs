//! Splits the keys under which the API server stores its objects.
//!
//! | objects | key below `/registry/` |
//! |---|---|
//! | built-in | `RESOURCE/[NAMESPACE/]NAME` |
//! | Services and Endpoints | `services/specs/NAMESPACE/NAME`, `services/endpoints/NAMESPACE/NAME` |
//! | custom resources, their definitions, and APIServices | `GROUP/RESOURCE/[NAMESPACE/]NAME` |

/// The prefix of the keys of all objects.
pub const PREFIX: &str = "/registry/";

/// Resources, as they appear in a key.
pub const CLAIMS: &str = "persistentvolumeclaims";
pub const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions";
pub const NAMESPACES: &str = "namespaces";
pub const SECRETS: &str = "secrets";
pub const VOLUMES: &str = "persistentvolumes";

/// The parts of an object's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RegistryKey<'a> {
    /// The part before the namespace, such as `secrets` or `helm.cattle.io/helmcharts`.
    pub resource: &'a str,
    /// The namespace, which is empty for a cluster-scoped object.
    pub namespace: &'a str,
    pub name: &'a str,
}

impl<'a> RegistryKey<'a> {
    /// Splits a key. Returns `None` if it is not that of an object.
    pub fn parse(key: &'a str) -> Option<Self> {
        let path = key.strip_prefix(PREFIX)?;
        let (first, mut rest) = path.split_once('/')?;
        if first.contains('.') || first == "services" {
            rest = rest.split_once('/')?.1;
        }

        let resource = &path[..path.len() - rest.len() - 1];
        let (namespace, name) = rest.split_once('/').unwrap_or(("", rest));
        Some(Self { resource, namespace, name })
    }

    /// Returns the name of the CustomResourceDefinition, if the object is a custom resource.
    pub fn definition(&self) -> Option<String> {
        let (group, plural) = self.resource.split_once('/')?;
        let is_built_in =
            matches!(group, "services" | "apiextensions.k8s.io" | "apiregistration.k8s.io");
        if is_built_in { None } else { Some(format!("{plural}.{group}")) }
    }
}

/// Returns the key of an object. The namespace is empty for a cluster-scoped one.
pub fn key(resource: &str, namespace: &str, name: &str) -> String {
    if namespace.is_empty() {
        format!("{PREFIX}{resource}/{name}")
    } else {
        format!("{PREFIX}{resource}/{namespace}/{name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_has_a_namespace_only_if_a_part_follows_it() {
        for (resource, namespace, definition) in [
            ("secrets", "shop", None),
            ("clusterroles", "", None),
            ("services/specs", "shop", None),
            (DEFINITIONS, "", None),
            ("helm.cattle.io/helmcharts", "shop", Some("helmcharts.helm.cattle.io")),
            ("cert-manager.io/clusterissuers", "", Some("clusterissuers.cert-manager.io")),
        ] {
            let text = key(resource, namespace, "a.b");
            let parsed = RegistryKey::parse(&text).unwrap();
            assert_eq!(parsed, RegistryKey { resource, namespace, name: "a.b" });
            assert_eq!(parsed.definition().as_deref(), definition);
        }
        assert_eq!(RegistryKey::parse("/registry/health"), None);
        assert_eq!(RegistryKey::parse("/bootstrap/a/b"), None);
    }
}
