//! The OpenAPI 3.1 description of the admin API, derived from the types that the gateway reads and writes.

mod operations;

use super::{Endpoint, ErrorBody};
use operations::{Operation, Parameter};
use schemars::generate::SchemaSettings;
use schemars::transform::{RecursiveTransform, ReplaceConstValue};
use schemars::{Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

/// Where gateways serve the document. It needs no token.
pub const PATH: &str = "/v2/openapi.json";

const DESCRIPTION: &str = "Dates are RFC 3339 strings and sizes are bytes. Fields and endpoints marked *extension* are \
    Hayloft's additions to version 2 of Garage's admin API. Every endpoint accepts the query parameter `extended`. \
    Endpoints that make a change refuse parameters that are not listed.";

/// The whole document.
pub fn document() -> Value {
    let mut generator = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into())
        // More generators of clients understand `enum` than `const`.
        .with_transform(ReplaceConstValue::default())
        .with_transform(RecursiveTransform(to_openapi))
        .into_generator();
    let error = content(json!(generator.subschema_for::<ErrorBody>()));
    let mut paths = Map::new();
    for &endpoint in Endpoint::ALL {
        let method = endpoint.method().to_lowercase();
        paths.insert(endpoint.path(), json!({ method: operation(endpoint, &mut generator) }));
    }
    let schemas = generator.take_definitions(true);
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Hayloft admin API", "version": env!("CARGO_PKG_VERSION"), "description": DESCRIPTION},
        "security": [{"adminToken": []}],
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"adminToken": {"type": "http", "scheme": "bearer"}},
            "responses": {"Error": {"description": "The request failed.", "content": error}},
            "parameters": {"extended": {
                "name": "extended",
                "in": "query",
                "description": "`false` omits extension fields. That is the default if the `User-Agent` starts with `OpenAPI-Generator/`.",
                "schema": {"type": "boolean"},
            }},
        },
    })
}

/// Whether the document lists this query parameter for the endpoint.
pub fn has_parameter(endpoint: Endpoint, name: &str) -> bool {
    name == "extended" || Operation::of(endpoint).parameters.iter().any(|parameter| parameter.name == name)
}

fn operation(endpoint: Endpoint, generator: &mut SchemaGenerator) -> Value {
    let Operation { tag, summary, parameters, request, is_request_optional, response } =
        Operation::of(endpoint);
    let mut parameters: Vec<Value> = parameters.iter().map(parameter).collect();
    parameters.push(json!({"$ref": "#/components/parameters/extended"}));
    let mut operation = json!({
        "operationId": endpoint.name(),
        "tags": [tag],
        "summary": summary,
        "parameters": parameters,
        "responses": {
            "200": {"description": "Success.", "content": content(json!(response(generator)))},
            "default": {"$ref": "#/components/responses/Error"},
        },
    });
    if let Some(request) = request {
        operation["requestBody"] =
            json!({"required": !is_request_optional, "content": content(json!(request(generator)))});
    }
    operation
}

fn parameter(parameter: &Parameter) -> Value {
    json!({
        "name": parameter.name,
        "in": "query",
        "required": parameter.is_required,
        "description": parameter.description,
        "schema": {"type": parameter.json_type},
    })
}

fn content(schema: Value) -> Value {
    json!({"application/json": {"schema": schema}})
}

/// Replaces what is specific to Rust, or what generators of clients do not understand.
fn to_openapi(schema: &mut Schema) {
    if let Some(Value::String(text)) = schema.get_mut("description") {
        let words: Vec<&str> = text.split_whitespace().collect();
        *text = words.join(" ").replace("[`", "`").replace("`]", "`");
    }
    if let Some(Value::String(format)) = schema.get_mut("format")
        && format.starts_with("uint")
    {
        "int64".clone_into(format);
    }
    // A map whose keys are IDs. Generators of clients ignore `patternProperties`.
    if let Some(Value::Object(patterns)) = schema.remove("patternProperties")
        && let Some(values) = patterns.into_values().next()
    {
        schema.insert("additionalProperties".to_owned(), values);
    }
}
