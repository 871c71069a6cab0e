//! The fields in which Kubernetes records why a pod does not run, numbered as in its
//! `generated.proto`. They are apart from [`super::schema`], because few readers need them.
#![allow(missing_docs, reason = "the fields are documented by Kubernetes")]

use prost::Message;

use super::Object;
use super::schema::{Pod, PresenceMarker};

/// `Pod`
#[derive(Clone, PartialEq, Message)]
pub struct PodProgress {
    #[prost(message, required, tag = "2")]
    pub spec: PodPriority,
    #[prost(message, required, tag = "3")]
    pub status: ProgressStatus,
}

impl Object for PodProgress {
    const PREFIX: &'static str = Pod::PREFIX;
}

/// `PodSpec`
#[derive(Clone, PartialEq, Message)]
pub struct PodPriority {
    #[prost(string, tag = "24")]
    pub priority_class: String,
}

/// `PodStatus`
#[derive(Clone, PartialEq, Message)]
pub struct ProgressStatus {
    #[prost(message, repeated, tag = "2")]
    pub conditions: Vec<PodCondition>,
    #[prost(message, repeated, tag = "8")]
    pub containers: Vec<ContainerStatus>,
    #[prost(message, repeated, tag = "10")]
    pub init_containers: Vec<ContainerStatus>,
}

/// `PodCondition`
#[derive(Clone, PartialEq, Message)]
pub struct PodCondition {
    #[prost(string, tag = "1")]
    pub kind: String,
    #[prost(string, tag = "2")]
    pub status: String,
    #[prost(string, tag = "5")]
    pub reason: String,
    #[prost(string, tag = "6")]
    pub message: String,
}

/// `ContainerStatus`
#[derive(Clone, PartialEq, Message)]
pub struct ContainerStatus {
    #[prost(message, required, tag = "2")]
    pub state: ContainerState,
    #[prost(message, required, tag = "3")]
    pub last_state: ContainerState,
    #[prost(bool, tag = "4")]
    pub is_ready: bool,
}

/// `ContainerState`
#[derive(Clone, PartialEq, Message)]
pub struct ContainerState {
    #[prost(message, optional, tag = "1")]
    pub waiting: Option<WaitingState>,
    #[prost(message, optional, tag = "2")]
    pub running: Option<PresenceMarker>,
    #[prost(message, optional, tag = "3")]
    pub terminated: Option<TerminatedState>,
}

/// `ContainerStateWaiting`
#[derive(Clone, PartialEq, Message)]
pub struct WaitingState {
    #[prost(string, tag = "1")]
    pub reason: String,
    #[prost(string, tag = "2")]
    pub message: String,
}

/// `ContainerStateTerminated`
#[derive(Clone, PartialEq, Message)]
pub struct TerminatedState {
    #[prost(string, tag = "3")]
    pub reason: String,
    #[prost(string, tag = "4")]
    pub message: String,
}

/// An `Event`. Its name is that of its object, a dot and a number.
#[derive(Clone, PartialEq, Message)]
pub struct ObjectEvent {
    #[prost(message, required, tag = "2")]
    pub object: InvolvedObject,
    #[prost(string, tag = "3")]
    pub reason: String,
    #[prost(string, tag = "4")]
    pub message: String,
}

impl Object for ObjectEvent {
    const PREFIX: &'static str = "/registry/events/";
}

/// `ObjectReference`
#[derive(Clone, PartialEq, Message)]
pub struct InvolvedObject {
    #[prost(string, tag = "4")]
    pub uid: String,
}
