//! Converts a stored CustomResourceDefinition to the version that the API server accepts.
//!
//! The API server stores a definition as `v1beta1`, which it no longer serves. The rules are those
//! of `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1/conversion.go`.

use serde_json::{Map, Value as Json, json};

/// The `apiVersion` of a definition in the datastore, and in a request.
pub const STORED_VERSION: &str = "apiextensions.k8s.io/v1beta1";
pub const SERVED_VERSION: &str = "apiextensions.k8s.io/v1";

/// The size of the largest request that the API server accepts.
const REQUEST_BYTES_MAX: usize = 3 << 20;

/// The fields that `v1beta1` has once if all versions agree, each with its name in a version.
const SHARED_FIELDS: [(&str, &str); 4] = [
    ("validation", "schema"),
    ("subresources", "subresources"),
    ("additionalPrinterColumns", "additionalPrinterColumns"),
    ("selectableFields", "selectableFields"),
];

/// Returns a definition of `v1beta1` as `v1`, or `None` if it has no versions, or would be too
/// large for a request.
pub(super) fn served(mut definition: Json) -> Option<Json> {
    let spec = definition.get_mut("spec")?.as_object_mut()?;
    spec.remove("version");
    let shared = SHARED_FIELDS.map(|(field, in_version)| (in_version, spec.remove(field)));

    let versions = spec.get_mut("versions")?.as_array_mut()?;
    let shared_values = shared.iter().filter_map(|(_, value)| value.as_ref());
    let shared_bytes: usize = shared_values.map(|value| value.to_string().len()).sum();
    if versions.len().saturating_mul(shared_bytes) > REQUEST_BYTES_MAX {
        return None;
    }

    for version in versions {
        let version = version.as_object_mut()?;
        for (field, value) in &shared {
            if let Some(value) = value {
                version.insert((*field).to_owned(), value.clone());
            }
        }

        let columns = version.get_mut("additionalPrinterColumns").and_then(Json::as_array_mut);
        for column in columns.into_iter().flatten().filter_map(Json::as_object_mut) {
            if let Some(path) = column.remove("JSONPath") {
                column.insert("jsonPath".to_owned(), path);
            }
        }
    }

    if let Some(conversion) = spec.get_mut("conversion").and_then(Json::as_object_mut) {
        nest_webhook(conversion);
    }
    definition["apiVersion"] = SERVED_VERSION.into();
    Some(definition)
}

fn nest_webhook(conversion: &mut Map<String, Json>) {
    let versions = conversion.remove("conversionReviewVersions");
    if let Some(client) = conversion.remove("webhookClientConfig") {
        let webhook = json!({ "clientConfig": client, "conversionReviewVersions": versions });
        conversion.insert("webhook".to_owned(), webhook);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_fields_move_into_each_version_and_the_webhook_is_nested() {
        let stored = json!({ "apiVersion": STORED_VERSION, "spec": {
            "version": "v1",
            "validation": { "openAPIV3Schema": { "type": "object" } },
            "subresources": { "status": {} },
            "versions": [
                { "name": "v1", "additionalPrinterColumns": [{ "JSONPath": ".spec.size" }] },
                { "name": "v2" },
            ],
            "conversion": {
                "strategy": "Webhook",
                "webhookClientConfig": { "service": { "name": "convert" } },
                "conversionReviewVersions": ["v1"],
            },
        }});

        let schema = json!({ "openAPIV3Schema": { "type": "object" } });
        let subresources = json!({ "status": {} });
        let expected = json!({ "apiVersion": SERVED_VERSION, "spec": {
            "versions": [
                {
                    "name": "v1", "schema": schema, "subresources": subresources,
                    "additionalPrinterColumns": [{ "jsonPath": ".spec.size" }],
                },
                { "name": "v2", "schema": schema, "subresources": subresources },
            ],
            "conversion": { "strategy": "Webhook", "webhook": {
                "clientConfig": { "service": { "name": "convert" } },
                "conversionReviewVersions": ["v1"],
            }},
        }});
        assert_eq!(served(stored), Some(expected));
    }
}
