//! Hides the secret parts of a setting's value, and nothing else.

use k3s_server_settings::config::{ConfigKey, REDACTED, ValueKind, kinds};

/// The words in the name of an argument whose value may be a secret.
const SECRET_WORDS: [&str; 8] =
    ["secret", "pass", "token", "key", "credential", "bearer", "webhook", "headers"];

/// The texts that show credentials for HTTP in the value of any argument.
const HTTP_CREDENTIALS: [&str; 2] = ["bearer ", "basic "];

/// The endings of the names of HTTP headers with a secret.
const SECRET_HEADERS: [&str; 4] = ["authorization", "cookie", "api-key", "-token"];

/// The endings of the names of arguments that only say where a secret is stored.
const PATH_ENDINGS: [&str; 4] = ["file", "-dir", "-path", "config"];

/// Returns one value of a key as it may be printed.
pub fn redacted(key: &ConfigKey, value: &str) -> String {
    if key.is_secret() && !value.is_empty() {
        return REDACTED.to_owned();
    }

    match value.split_once('=') {
        Some((name, argument)) if key.kind == ValueKind::Argument => {
            if is_secret_argument(name, argument) {
                format!("{name}={REDACTED}")
            } else {
                format!("{name}={}", without_credentials(argument))
            }
        }
        Some(_) | None => without_credentials(value),
    }
}

fn is_secret_argument(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    if has_secret_header(&name, value) {
        return true;
    }

    let is_path = PATH_ENDINGS.iter().any(|ending| name.ends_with(ending));
    if is_path || kinds::boolean(value).is_ok() || kinds::duration(value).is_ok() {
        return false;
    }

    SECRET_WORDS.iter().any(|word| name.contains(word) || value.contains(&format!("{word}=")))
}

/// Returns whether an argument has a header such as `Authorization: Bearer TEXT`, also with `=` or
/// as JSON. An argument such as `authorization-mode` has none.
fn has_secret_header(name: &str, value: &str) -> bool {
    // This is the kubelet's `manifest-url-header`, for example, whose headers can have any name.
    if name.ends_with("header") || name.ends_with("authorization") {
        return kinds::boolean(value).is_err();
    }

    let value = value.to_lowercase();
    if HTTP_CREDENTIALS.iter().any(|scheme| value.contains(scheme)) {
        return true;
    }
    // A feature gate such as `NodeAuthorization=true` is no header.
    let unquoted = value.replace([' ', '"', '\''], "").replace("=true", "").replace("=false", "");
    let with_colons = unquoted.replace('=', ":");
    SECRET_HEADERS.iter().any(|header| with_colons.contains(&format!("{header}:")))
}

/// Hides the user, the password and the query of a URL, which may lack its scheme.
fn without_credentials(value: &str) -> String {
    let scheme_length = value.find("://").map_or(0, |index| index + "://".len());
    let (scheme, rest) = value.split_at(scheme_length);
    let mut rest = rest.to_owned();

    // An `@` also starts a schedule such as `@daily`, and the digest of an image.
    if let Some((user, host)) = rest.rsplit_once('@')
        && (!scheme.is_empty() || user.contains(':'))
        && !host.starts_with("sha256:")
    {
        rest = format!("{REDACTED}@{host}");
    }
    if let Some((path, _)) = rest.split_once('?')
        && !scheme.is_empty()
    {
        rest = format!("{path}?{REDACTED}");
    }

    format!("{scheme}{rest}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use k3s_server_settings::config::keys::find;

    #[test]
    fn header_with_credentials_is_hidden_in_any_argument() {
        for (argument, is_hidden) in [
            ("manifest-url-header=Authorization:Bearer abc", true),
            ("--manifest-url-header=X-Own:abc", true),
            ("extra=a:b,Proxy-Authorization : abc", true),
            ("extra=authorization=abc", true),
            ("extra=X-Api-Key:abc", true),
            ("extra=Basic abc", true),
            (r#"tracing-config={"Authorization": "abc"}"#, true),
            ("authorization-mode=Node,RBAC", false),
            ("authorization-config=/etc/authorization.yaml", false),
            ("feature-gates=NodeAuthorization=true", false),
            ("add-dir-header=true", false),
        ] {
            let shown = redacted(find("kubelet-arg").unwrap(), argument);
            assert!(!shown.contains("abc"), "{shown}");
            assert_eq!(shown != argument, is_hidden, "{argument}");
        }
    }

    #[test]
    fn only_secrets_are_hidden() {
        for (key, pattern) in [
            ("notify-url", "%"),
            ("kube-apiserver-arg", "oidc-client-secret=%"),
            ("kube-apiserver-arg", "oidc-issuer-url=https://%@id.example/realm?%"),
            ("etcd-s3-endpoint", "%@nas:9000"),
            ("kube-apiserver-arg", "token-auth-file=/etc/tokens.csv"),
            ("kube-apiserver-arg", "service-account-max-token-expiration=24h"),
            ("kube-scheduler-arg", "bind-address=0.0.0.0"),
            ("k3s-mirror", "https://nas.example/k3s"),
            ("pause-image", "nas:5000/pause@sha256:ab"),
            ("etcd-snapshot-schedule-cron", "@daily"),
        ] {
            let shown = redacted(find(key).unwrap(), &pattern.replace('%', "me:s3cr/t"));
            assert_eq!(shown, pattern.replace('%', REDACTED));
        }
    }
}
