//! Volumes that K3s' own storage class did not make.

use k3s_server::k3s::objects::Object as _;
use k3s_server::k3s::objects::schema::{AnyObject, PersistentVolume};
use prost::Message as _;

use super::lab::{CLAIM, Lab, VOLUME, envelope};
use crate::support::machine::until;

#[test]
fn hand_made_volume_is_a_condition_until_the_annotation_of_the_printed_fix_includes_it() {
    let mut lab = Lab::new(2, "");
    let mut volume = PersistentVolume::read(&lab.state().volumes[VOLUME].object.value).unwrap();
    volume.metadata.annotations.clear();
    lab.put(&format!("{}{VOLUME}", PersistentVolume::PREFIX), &envelope(&volume.encode_to_vec()));
    lab.cluster.any().run(&["volume", "enable"]);
    let fix = lab.condition("volume-not-copied")["remedy"].as_str().unwrap().to_owned();
    let prefix = format!("kubectl annotate --overwrite -n default pvc {CLAIM} ");
    let annotation = fix.split('`').find_map(|command| command.strip_prefix(&prefix));
    let (key, value) = annotation.unwrap().split_once('=').unwrap();

    let mut claim = AnyObject::default();
    claim.metadata.annotations.insert(key.to_owned(), value.to_owned());
    let key = format!("/registry/persistentvolumeclaims/default/{CLAIM}");
    lab.put(&key, &envelope(&claim.encode_to_vec()));
    lab.enable(&[]);
    until("all is well", || lab.cluster.any().run(&["status"]).contains("All is well"));
}
