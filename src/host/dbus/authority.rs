//! Authorizes callers of our D-Bus methods: root, and callers that polkit allows.
//!
//! The caller's identity comes from the bus, never from the message. If polkit cannot be reached,
//! access is denied.

use std::collections::HashMap;

use zbus::fdo::{DBusProxy, Error};
use zbus::message::{Flags, Header};
use zbus::{Connection, Variant, proxy};

const ROOT: u32 = 0;

/// The flag that lets polkit prompt for a password, if the caller allows interaction.
const ALLOW_INTERACTION: u32 = 1;

/// polkit's result: whether the caller is authorized, whether it would be after authenticating, and
/// details.
type AuthorizationResult = (bool, bool, HashMap<String, String>);

#[proxy(
    interface = "org.freedesktop.PolicyKit1.Authority",
    default_service = "org.freedesktop.PolicyKit1",
    default_path = "/org/freedesktop/PolicyKit1/Authority"
)]
trait Authority {
    fn check_authorization(
        &self,
        subject: &(&str, HashMap<&str, Variant<'_>>),
        action: &str,
        details: &HashMap<&str, &str>,
        flags: u32,
        cancellation: &str,
    ) -> zbus::Result<AuthorizationResult>;
}

/// Fails unless the caller is root or polkit grants `action`.
pub(super) async fn permit(
    bus: &Connection,
    header: &Header<'_>,
    action: &str,
) -> Result<(), Error> {
    let denied = |why: &str| {
        Error::AccessDenied(format!("{why}; run this as root, or grant {action} with polkit"))
    };
    let sender = header.sender().ok_or_else(|| denied("the call has no sender"))?;
    let daemon = DBusProxy::new(bus).await?;
    let uid = daemon.get_connection_unix_user(sender.clone().into()).await;
    if uid.map_err(|_error| denied("the bus cannot identify the caller"))? == ROOT {
        return Ok(());
    }
    let interactive = header.primary().flags().contains(Flags::ALLOW_INTERACTIVE_AUTH);
    let flags = if interactive { ALLOW_INTERACTION } else { 0 };
    let subject = ("system-bus-name", HashMap::from([("name", Variant::from(sender.as_str()))]));
    let call = async {
        let authority = AuthorityProxy::new(bus).await?;
        authority.check_authorization(&subject, action, &HashMap::new(), flags, "").await
    };
    match call.await {
        Ok((true, _, _)) => Ok(()),
        Ok((false, _, _)) => Err(denied("polkit denied the request")),
        Err(error) => {
            tracing::debug!(%error, "polkit is unavailable");
            Err(denied("only root may do this, because polkit is unavailable"))
        }
    }
}
