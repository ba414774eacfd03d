//! `/openapi.json`: the handlers' annotations, with the parameters that they accept and the errors that all share.

use std::sync::LazyLock;

use axum::response::IntoResponse;
use http::header;
use utoipa::OpenApi as _;
use utoipa::openapi::path::{Operation, Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme};
use utoipa::openapi::{
    Content, KnownFormat, ObjectBuilder, OpenApi, PathItem, Ref, RefOr, Required, ResponseBuilder, SchemaFormat, Type,
};

use super::params::{KEY, KEY_B64, Kind, Param};
use super::{batch, collection, command, kv, prefix, scan, status, txn, watch};

const ERRORS: &[(&str, &str)] = &[
    ("400", "The request is invalid."),
    ("401", "The credentials are missing, unknown, expired or revoked."),
    (
        "403",
        "The access policy, the host check or the cross-site check refuses the request.",
    ),
    ("413", "The key, the value or the body is too large."),
    ("429", "Not executed. Retry after `Retry-After` seconds."),
    (
        "503",
        "Not executed. Retry after `Retry-After` seconds, or on another node.",
    ),
];

const WRITE_ERRORS: &[(&str, &str)] = &[
    ("408", "The body arrived too slowly."),
    (
        "410",
        "An earlier attempt with the `Idempotency-Key` may have been executed, and its reply is gone. A retry gets the same answer.",
    ),
    ("422", "The `Idempotency-Key` was sent with a different request."),
    (
        "504",
        "In doubt: the write may have been executed. Retry only with the same `Idempotency-Key`.",
    ),
    (
        "507",
        "The shard's memory is full, and nothing may be evicted; or a quota or the share of pinned entries is used up.",
    ),
];

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Generation",
        description = "A sharded, replicated in-memory key-value store. Any node serves any key."
    ),
    paths(
        kv::get,
        kv::put,
        kv::delete,
        kv::incr,
        kv::touch,
        collection::items,
        batch::batch,
        txn::txn,
        command::command,
        scan::keys,
        prefix::delete_prefix,
        scan::entries,
        watch::watch,
        status::status,
        crate::diagnostics::diagnostics
    )
)]
struct Annotated;

pub(super) async fn serve() -> impl IntoResponse {
    static JSON: LazyLock<String> = LazyLock::new(|| document().to_json().expect("invariant: the document serializes"));
    ([(header::CONTENT_TYPE, "application/json")], JSON.as_str())
}

fn document() -> OpenApi {
    let mut api = Annotated::openapi();
    let components = api.components.get_or_insert_default();
    let token = HttpBuilder::new().scheme(HttpAuthScheme::Bearer);
    let token = token.description(Some("A token. A TLS listener also takes a client certificate."));
    components.add_security_scheme("token", SecurityScheme::Http(token.build()));
    api.security = Some(vec![SecurityRequirement::new("token", [""; 0])]);
    for (path, mut item) in std::mem::take(&mut api.paths.paths) {
        if let Some(stem) = path.strip_suffix("/{key}") {
            let mut by_query = item.clone();
            complete(&mut by_query, KeyIn::Query);
            api.paths.paths.insert(stem.to_owned(), by_query);
            complete(&mut item, KeyIn::Path);
        } else {
            complete(&mut item, KeyIn::Nowhere);
        }
        api.paths.paths.insert(path, item);
    }
    api
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyIn {
    Path,
    Query,
    Nowhere,
}

fn complete(item: &mut PathItem, key: KeyIn) {
    let operations = [
        (&mut item.get, false),
        (&mut item.put, true),
        (&mut item.post, true),
        (&mut item.delete, true),
    ];
    for (operation, is_write) in operations {
        let Some(operation) = operation else { continue };
        let id = operation.operation_id.get_or_insert_default();
        let is_key = |param: &&Param| key == KeyIn::Path && [KEY.name, KEY_B64.name].contains(&param.name);
        let parameters = params_of(id).iter().filter(|param| !is_key(param)).map(parameter);
        let parameters = (key == KeyIn::Path).then(path_key).into_iter().chain(parameters);
        operation.parameters = Some(parameters.map(Into::into).collect());
        if key == KeyIn::Query {
            id.push_str("_by_query");
        }
        operation.tags = None;
        for (status, description) in ERRORS.iter().chain(WRITE_ERRORS.iter().filter(|_| is_write)) {
            let body = Content::new(Some(Ref::from_schema_name("ErrorBody")));
            let response = ResponseBuilder::new().description(*description);
            let response = response.content("application/json", body).build();
            operation
                .responses
                .responses
                .insert((*status).to_owned(), response.into());
        }
    }
    let is_value = |get: &Operation| get.operation_id.as_ref().is_some_and(|id| id.starts_with("get"));
    item.head = item.get.clone().filter(is_value).map(head);
}

fn params_of(operation: &str) -> &'static [Param] {
    match operation {
        "get" => kv::GET,
        "put" => kv::PUT,
        "delete" => kv::DELETE,
        "incr" => kv::INCR,
        "touch" => kv::TOUCH,
        "items" => collection::PARAMS,
        "batch" => batch::PARAMS,
        "txn" => txn::PARAMS,
        "command" => command::PARAMS,
        "delete_prefix" => prefix::PARAMS,
        "keys" | "entries" => scan::PARAMS,
        "watch" => watch::PARAMS,
        _ => &[],
    }
}

fn head(mut get: Operation) -> Operation {
    get.operation_id = get.operation_id.map(|id| id.replace("get", "head"));
    get.summary = Some("Read an entry's version, length and time to live.".to_owned());
    for response in get.responses.responses.values_mut() {
        if let RefOr::T(response) = response {
            response.content.clear();
        }
    }
    get
}

fn path_key() -> Parameter {
    ParameterBuilder::new()
        .name("key")
        .parameter_in(ParameterIn::Path)
        .required(Required::True)
        .description(Some(
            "The key, percent-encoded. For `.` and `..`, use the route with a `key` query parameter.",
        ))
        .schema(Some(ObjectBuilder::new().schema_type(Type::String).min_length(Some(1))))
        .build()
}

fn parameter(param: &Param) -> Parameter {
    let text = || ObjectBuilder::new().schema_type(Type::String);
    let schema = match param.kind {
        Kind::Text | Kind::Pattern("") => text(),
        // HTTP ignores blanks around a header's value.
        Kind::Pattern(pattern) if param.is_header => {
            text().pattern(Some(format!(r"^[ \t]*{}[ \t]*$", pattern.trim_matches(['^', '$']))))
        }
        Kind::Pattern(pattern) => text().pattern(Some(pattern)),
        Kind::Integer(minimum) => ObjectBuilder::new()
            .schema_type(Type::Integer)
            .format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)))
            .minimum((minimum > i64::MIN).then_some(minimum)),
        Kind::Below(end) => ObjectBuilder::new()
            .schema_type(Type::Integer)
            .minimum(Some(0))
            .maximum(Some(end - 1)),
        Kind::Preset(preset) => text().default(Some(preset.into())),
        Kind::Flag => ObjectBuilder::new().schema_type(Type::Boolean),
    };
    ParameterBuilder::new()
        .name(param.name)
        .parameter_in(if param.is_header {
            ParameterIn::Header
        } else {
            ParameterIn::Query
        })
        .required(Required::False)
        .description(Some(param.description))
        .schema(Some(schema))
        .build()
}
