//! Validates JSON against `packaging/status.schema.json`.
//!
//! Supports only the keywords that this schema uses and panics on others, so nothing goes unchecked. A full JSON Schema
//! crate would add about twenty dependencies.

use serde_json::Value;

fn schema() -> Value {
    let path = crate::repository().join("packaging/status.schema.json");
    let text = std::fs::read_to_string(path).expect("the schema can be read");
    serde_json::from_str(&text).expect("the schema is JSON")
}

/// Asserts that the output of `status --json` or `/status` matches the schema.
#[track_caller]
pub fn assert_is_status(json: &Value) {
    let root = schema();
    let mut faults = Vec::new();
    check(&root, &root, json, "status", &mut faults);
    // New fields must be added to the schema, so that users can rely on them.
    for (place, part, json) in [("status", &root, json), ("member", &root["$defs"]["member"], &json["members"][0])] {
        let fields = json.as_object().expect("an object");
        let unknown = fields.keys().filter(|name| part["properties"].get(name.as_str()).is_none());
        faults.extend(unknown.map(|name| format!("{place}.{name} is not in the schema")));
    }
    assert!(faults.is_empty(), "{}\n{json:#}", faults.join("\n"));
}

/// Appends the schema violations in `json` to `faults`. `place` is the path used in messages.
fn check(root: &Value, schema: &Value, json: &Value, place: &str, faults: &mut Vec<String>) {
    for (keyword, says) in schema.as_object().expect("a schema is an object") {
        match keyword.as_str() {
            "$schema" | "$defs" | "title" | "description" => {}
            "$ref" => {
                let name =
                    says.as_str().and_then(|path| path.strip_prefix("#/$defs/")).expect("a definition of this file");
                let definition = root["$defs"].get(name).unwrap_or_else(|| panic!("no definition of {name}"));
                check(root, definition, json, place, faults);
            }
            "type" if !of_type(json, says) => faults.push(format!("{place}: {json} is not of type {says}")),
            "enum" if !says.as_array().expect("a list").contains(json) => {
                faults.push(format!("{place}: {json} is none of {says}"));
            }
            "type" | "enum" => {}
            "required" => {
                let names = says.as_array().expect("a list").iter().filter_map(Value::as_str);
                let missing = names.filter(|name| json.is_object() && json.get(name).is_none());
                faults.extend(missing.map(|name| format!("{place}.{name} is missing")));
            }
            "properties" => {
                for (name, part) in says.as_object().expect("an object") {
                    if let Some(value) = json.get(name) {
                        check(root, part, value, &format!("{place}.{name}"), faults);
                    }
                }
            }
            "additionalProperties" => {
                for (name, value) in json.as_object().into_iter().flatten() {
                    check(root, says, value, &format!("{place}.{name}"), faults);
                }
            }
            "items" => {
                for (number, value) in json.as_array().into_iter().flatten().enumerate() {
                    check(root, says, value, &format!("{place}[{number}]"), faults);
                }
            }
            other => panic!("the schema uses {other}, which this does not know"),
        }
    }
}

fn of_type(json: &Value, says: &Value) -> bool {
    let is = |name: &Value| match name.as_str() {
        Some("object") => json.is_object(),
        Some("array") => json.is_array(),
        Some("string") => json.is_string(),
        Some("boolean") => json.is_boolean(),
        Some("integer") => json.is_i64() || json.is_u64(),
        Some("null") => json.is_null(),
        _ => panic!("the type {name} is not known"),
    };
    says.as_array().map_or_else(|| is(says), |any| any.iter().any(is))
}
