//! The ways in which an object can fail to come back, and what waits for it. Every function is
//! pure.

use std::collections::BTreeMap;
use std::fmt;

use http::StatusCode;

use crate::contents::{Contents, ObjectId};
use crate::plan::Stage;
use k3s_server_base::formatting::one_line;

/// The number of failed objects, and of pods that are not ready, that are named.
pub(crate) const NAMED_MAX: usize = 50;

/// The API server's refusal of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Refusal {
    pub(crate) status: StatusCode,
    pub(crate) reason: String,
}

/// The reason why an object is not as the preview has promised.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The API server has refused it.
    Refused(Refusal),
    /// It exists, but the API server has refused its owners or field managers.
    Unfinished(Refusal),
    /// The cluster does not define its kind.
    Undefined,
    /// Only a conversion webhook could give it the version that is served now.
    OldVersion,
    /// It was not created, because this object has failed.
    WaitsFor(ObjectId),
    /// It exists without its owners, because this one has failed.
    LacksOwner(ObjectId),
    /// Another client has created an object of that name since the preview.
    Appeared,
    /// The claim exists, but has not got its volume.
    Unbound,
    /// It was created, and has been deleted again.
    Deleted,
    /// It was replaced, and has been changed again.
    Overwritten,
    /// The pod has read a replaced Secret, and no controller would create it again.
    NotRestarted,
    /// The workload cannot create its pods, for this reason.
    NoPods(String),
    NotReady,
}

impl Failure {
    /// Returns whether the cause may be a webhook whose pod does not run yet.
    pub(crate) fn may_be_temporary(&self) -> bool {
        matches!(self, Self::Refused(it) | Self::Unfinished(it) if it.status.is_server_error())
    }

    pub(crate) const fn is_consequence(&self) -> bool {
        matches!(self, Self::WaitsFor(_) | Self::LacksOwner(_))
    }

    /// Returns what the operator has to do before the command can succeed.
    pub(crate) const fn fix(&self) -> Option<&'static str> {
        match self {
            Self::Refused(_) | Self::Unfinished(_) | Self::NoPods(_) | Self::Unbound => {
                Some("remove the causes that Kubernetes has named")
            }
            Self::Undefined => Some(
                "install the missing CustomResourceDefinition, which usually comes with its operator",
            ),
            Self::OldVersion => Some("serve the old version again in its CustomResourceDefinition"),
            Self::Deleted | Self::Overwritten => {
                Some("suspend the controller that manages the app, such as Flux or Argo CD")
            }
            Self::NotRestarted => {
                Some("delete the pods without a controller, and create them again")
            }
            Self::NotReady => Some("wait for the pods, or remove the causes that are listed above"),
            Self::WaitsFor(_) | Self::LacksOwner(_) | Self::Appeared => None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(refusal) => write!(f, "was refused: {}", one_line(&refusal.reason)),
            Self::Unfinished(refusal) => {
                write!(f, "lacks its owners and field managers: {}", one_line(&refusal.reason))
            }
            Self::Undefined => {
                f.write_str("was not created, because no CustomResourceDefinition defines its kind")
            }
            Self::OldVersion => f.write_str(
                "was not created, because its version is no longer served, and needs a conversion",
            ),
            Self::WaitsFor(needed) => write!(f, "was not created, because it needs {needed}"),
            Self::LacksOwner(owner) => write!(f, "lacks its owner {owner}"),
            Self::Appeared => {
                f.write_str("was created by another client meanwhile, and stays as it is")
            }
            Self::Unbound => f.write_str("is not bound to its volume; see `kubectl describe pvc`"),
            Self::Deleted => f.write_str("was created, but another client has deleted it again"),
            Self::Overwritten => {
                f.write_str("was replaced, but another client has changed it again")
            }
            Self::NotRestarted => f.write_str("still runs with the Secret of the new installation"),
            Self::NoPods(reason) => write!(f, "cannot create its pods: {}", one_line(reason)),
            Self::NotReady => f.write_str("is not ready"),
        }
    }
}

pub(crate) type Failures = BTreeMap<ObjectId, Failure>;

/// Returns the failed object that keeps another one from being created. Without its claim an app
/// would start empty, and without its Secret an operator would generate a new password.
pub(crate) fn awaited<'a>(
    contents: &Contents,
    failures: &'a Failures,
    id: &ObjectId,
) -> Option<&'a ObjectId> {
    let is_workload = matches!(Stage::of(id), Stage::Workloads | Stage::Extensions);
    for (failed, failure) in failures {
        // A claim that another client has created may have a new and empty volume.
        let may_be_empty = failed.is_claim() && *failure == Failure::Appeared;
        if !may_be_empty && !matches!(failure, Failure::Refused(_) | Failure::Unbound) {
            continue;
        }
        let mut owners = contents.objects[failed].owners.iter().map(|owner| failed.owner(owner));
        if failed.is_namespace()
            || (failed.is_claim() && is_workload)
            || (failed.is_secret() && owners.any(|owner| owner == *id))
        {
            return Some(failed);
        }
    }
    None
}
