//! Validates JSON against `packaging/status.schema.json`.
//!
//! The live suite includes this file too. It is not in the support crate, whose other users need no validator.

use serde_json::Value;

/// Asserts that the output of `status --json` or `/status` matches the schema.
#[track_caller]
pub(crate) fn assert_is_status(json: &Value) {
    let text = include_str!("../../../packaging/status.schema.json");
    let mut schema: Value = serde_json::from_str(text).expect("the schema is JSON");
    // The published schema tolerates new fields. Ours must be added to it, so that users can rely on them.
    schema["additionalProperties"] = false.into();
    schema["$defs"]["member"]["additionalProperties"] = false.into();
    let (mut compiler, mut schemas) = (boon::Compiler::new(), boon::Schemas::new());
    let url = "file:///status.schema.json";
    compiler.add_resource(url, schema).expect("the URL is valid");
    let index = compiler.compile(url, &mut schemas).expect("the schema is valid");
    if let Err(error) = schemas.validate(json, index) {
        panic!("{error:#}\n{json:#}");
    }
}
