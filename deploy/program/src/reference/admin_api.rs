//! Generates the admin API reference page from the OpenAPI document.

use super::markdown::{Page, link, sentences};
use hayloft_proto::admin::Endpoint;
use serde_json::Value;

/// The JSON pointer to the schema within a request body or a response.
const BODY_SCHEMA: &str = "/content/application~1json/schema";

pub(super) fn page(api: &Value) -> String {
    let mut page = Page::new("Admin API reference", "the [OpenAPI document](openapi.json)");
    page.paragraph("See [admin API](../admin-api.md) for authentication, errors and token scopes.");
    page.paragraph(text(&api["info"]["description"]));

    let mut groups: Vec<(&str, Vec<(Endpoint, &Value)>)> = Vec::new();
    for &endpoint in Endpoint::ALL {
        let operation = &api["paths"][endpoint.path()][endpoint.method().to_lowercase()];
        let tag = text(&operation["tags"][0]);
        match groups.iter_mut().find(|(title, _)| *title == tag) {
            Some((_, operations)) => operations.push((endpoint, operation)),
            None => groups.push((tag, vec![(endpoint, operation)])),
        }
    }
    for (title, operations) in groups {
        page.heading(2, &format!("Endpoints: {}", title.to_lowercase()));
        for (endpoint, operation) in operations {
            page.heading(3, &format!("{} {}", endpoint.method(), endpoint.path()));
            describe_operation(&mut page, operation);
        }
    }

    page.heading(2, "Types");
    for (name, schema) in api["components"]["schemas"].as_object().into_iter().flatten() {
        page.heading(3, name);
        page.paragraph(text(&schema["description"]));
        describe_type(&mut page, schema);
    }
    page.finish()
}

fn describe_operation(page: &mut Page, operation: &Value) {
    let bodies = [("Request", &operation["requestBody"]), ("Response", &operation["responses"]["200"])];
    let bodies = bodies
        .into_iter()
        .filter_map(|(label, body)| Some(format!("{label}: {}", type_name(body.pointer(BODY_SCHEMA)?))));
    page.paragraph(&sentences(std::iter::once(text(&operation["summary"]).to_owned()).chain(bodies)));
    let inline_parameters =
        items(&operation["parameters"]).filter(|parameter| parameter.get("$ref").is_none());
    let rows = inline_parameters.map(|parameter| {
        field(
            text(&parameter["name"]),
            &parameter["schema"],
            parameter["required"] == true,
            &parameter["description"],
        )
    });
    page.table(["Query parameter", "Type", "Required", "Description"], rows);
}

fn describe_type(page: &mut Page, schema: &Value) {
    let fields = schema["properties"].as_object().into_iter().flatten();
    let is_required = |name: &str| items(&schema["required"]).any(|required| required == name);
    let rows =
        fields.map(|(name, property)| field(name, property, is_required(name), &property["description"]));
    page.table(["Field", "Type", "Required", "Description"], rows);
    let rows =
        alternatives(schema).map(|variant| [type_name(variant), text(&variant["description"]).to_owned()]);
    page.table(["One of", "Description"], rows);
    if schema.get("enum").is_some() {
        page.paragraph(&format!("Values: {}.", type_name(schema)));
    }
}

fn field(name: &str, schema: &Value, is_required: bool, description: &Value) -> [String; 4] {
    let required = if is_required { "yes" } else { "" };
    [format!("`{name}`"), type_name(schema), required.to_owned(), text(description).to_owned()]
}

/// A short description of a schema's type, with links to named types.
fn type_name(schema: &Value) -> String {
    let join = |names: Vec<String>| names.join(" or ");
    if let Some((_, name)) = text(&schema["$ref"]).rsplit_once('/') {
        return link(name, name);
    }
    if schema.get("enum").is_some() {
        return join(items(&schema["enum"]).map(|value| format!("`{value}`")).collect());
    }
    if alternatives(schema).next().is_some() {
        return join(alternatives(schema).map(type_name).collect());
    }
    let named = |kind: &Value| match text(kind) {
        "array" if schema.get("prefixItems").is_some() => {
            format!("\\[{}]", items(&schema["prefixItems"]).map(type_name).collect::<Vec<_>>().join(", "))
        }
        "array" => format!("array of {}", type_name(&schema["items"])),
        "object" => match schema["properties"].as_object() {
            Some(fields) => {
                let fields =
                    fields.iter().map(|(name, property)| format!("`{name}`: {}", type_name(property)));
                format!("{{{}}}", fields.collect::<Vec<_>>().join(", "))
            }
            None => format!("map of {}", type_name(&schema["additionalProperties"])),
        },
        "" => "any".to_owned(),
        other => other.to_owned(),
    };
    match &schema["type"] {
        Value::Array(kinds) => join(kinds.iter().map(named).collect()),
        kind => named(kind),
    }
}

fn alternatives(schema: &Value) -> impl Iterator<Item = &Value> {
    items(&schema["oneOf"]).chain(items(&schema["anyOf"]))
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(string: &Value) -> &str {
    string.as_str().unwrap_or_default()
}
