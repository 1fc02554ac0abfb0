//! A router builder that generates the OpenAPI document from the handlers' types.
//!
//! Invariant: every route has a description, and the description matches its handler's types.
//!
//! Libraries such as `aide` and `utoipa` need their own router or an annotation on each handler.
//! What types cannot express, such as the media type of a stream, is written next to the route and
//! checked only by tests.

use std::future::Future;

use axum::body::{Body, Bytes};
use axum::extract::rejection::BytesRejection;
use axum::extract::{Path, Query, Request, State};
use axum::handler::Handler;
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use axum::{Extension, Json, Router};
use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};
use swarm_api::view::{StateChangeEventView, TaskRangeListEntry};
use swarm_api::{ApiError, ProblemDetails};

use super::state::ApiState;

/// The media type of binary data.
pub(super) const OCTET_STREAM: &str = "application/octet-stream";
/// The media type of JSON Lines: one object per line.
pub(super) const JSON_LINES: &str = "application/jsonl";
/// The media type of server-sent events.
pub(super) const EVENT_STREAM: &str = "text/event-stream";

/// An axum router together with the OpenAPI description of each route.
#[derive(Default)]
pub(super) struct ApiRoutes {
    router: Router<ApiState>,
    operations: Vec<ApiOperation>,
}

/// An OpenAPI operation: one HTTP method on one path.
struct ApiOperation {
    method: Method,
    path: &'static str,
    summary: &'static str,
    describe: fn(&mut OpenApiOperationBuilder<'_>),
    /// Media types of the request and the response, where the handler's types do not determine
    /// them.
    media: [&'static [&'static str]; 2],
}

/// Generates a route registration method on [`ApiRoutes`] for each HTTP method.
macro_rules! methods {
    ($($name:ident $method:ident),*) => {$(
        pub(super) fn $name<T: 'static, D, H>(mut self, path: &'static str, summary: &'static str, handler: H) -> Self
        where
            H: Handler<T, ApiState> + OpenApiHandler<D>,
        {
            let method = Method::$method;
            let describe = H::describe;
            let media = [&[][..]; 2];
            self.operations.push(ApiOperation { method, path, summary, describe, media });
            Self { router: self.router.route(path, on(MethodFilter::$method, handler)), operations: self.operations }
        }
    )*};
}

impl ApiRoutes {
    methods!(get GET, post POST, delete DELETE);

    /// Sets the request and response media types of the last added route, for handlers that use raw
    /// bodies.
    pub(super) fn media_types(
        mut self,
        request_types: &'static [&'static str],
        response_types: &'static [&'static str],
    ) -> Self {
        if let Some(operation) = self.operations.last_mut() {
            operation.media = [request_types, response_types];
        }
        self
    }

    /// Transforms the router, for example to add a layer to the routes registered so far.
    pub(super) fn map_router(
        self,
        transform: impl FnOnce(Router<ApiState>) -> Router<ApiState>,
    ) -> Self {
        Self {
            router: transform(self.router),
            ..self
        }
    }

    pub(super) fn merge(mut self, other: Self) -> Self {
        self.operations.extend(other.operations);
        Self {
            router: self.router.merge(other.router),
            operations: self.operations,
        }
    }

    pub(super) fn into_router(self) -> Router<ApiState> {
        self.router
    }
}

/// Generates the OpenAPI document for `routes`.
pub(super) fn openapi_document(routes: &ApiRoutes) -> Value {
    let settings = SchemaSettings::draft2020_12()
        .for_deserialize()
        .with(|settings| {
            settings.definitions_path = "/components/schemas".into();
            settings.meta_schema = None;
        });
    let mut schemas = settings.into_generator();
    let problem = schemas.subschema_for::<ProblemDetails>();
    // Streams are described only by their media type, so register the schemas of their items
    // explicitly.
    let _stream_items = [
        schemas.subschema_for::<StateChangeEventView>(),
        schemas.subschema_for::<TaskRangeListEntry>(),
    ];
    let mut paths = Map::new();
    for operation in &routes.operations {
        let mut builder = OpenApiOperationBuilder {
            operation: Map::new(),
            schemas: &mut schemas,
        };
        (operation.describe)(&mut builder);
        let described = operation.complete(builder.operation);
        let path = paths
            .entry(operation.path.replace("{*", "{"))
            .or_insert_with(|| json!({}));
        path[operation.method.as_str().to_lowercase()] = described;
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "swarm",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "The HTTP API of a node. It covers everything the `swarm` command can do. Create a token with `swarm token new`.",
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "servers": [{ "url": "/" }],
        "security": [{ "token": [] }],
        "paths": paths,
        "components": {
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
            "responses": { "problem": {
                "description": "An error, with a hint on how to resolve it.",
                "content": { (ProblemDetails::MEDIA_TYPE): { "schema": problem } },
            } },
            "schemas": schemas.take_definitions(true),
        },
    })
}

impl ApiOperation {
    /// Adds the summary, path parameters and media types to the description derived from the
    /// handler's types.
    fn complete(&self, mut operation: Map<String, Value>) -> Value {
        operation.insert("summary".into(), self.summary.into());
        let group = self.path.split('/').nth(2).unwrap_or("node");
        operation.insert("tags".into(), json!([group]));
        let names = self.path.split('/').filter_map(|part| {
            Some(
                part.strip_prefix('{')?
                    .strip_suffix('}')?
                    .trim_start_matches('*'),
            )
        });
        let in_path =
            names.map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }));
        let parameters = operation.entry("parameters").or_insert_with(|| json!([]));
        if let Value::Array(parameters) = parameters {
            parameters.splice(0..0, in_path);
        }
        let [request_types, response_types] = self.media.map(|types| {
            types
                .iter()
                .map(|name| ((*name).to_owned(), json!({})))
                .collect::<Map<_, _>>()
        });
        if !request_types.is_empty() {
            operation.insert("requestBody".into(), json!({ "content": request_types }));
        }
        if !response_types.is_empty() {
            operation["responses"]["200"]["content"] = response_types.into();
        }
        operation["responses"]["default"] = json!({ "$ref": "#/components/responses/problem" });
        operation.into()
    }
}

/// Builds the OpenAPI description of one operation.
pub(super) struct OpenApiOperationBuilder<'a> {
    operation: Map<String, Value>,
    schemas: &'a mut SchemaGenerator,
}

impl OpenApiOperationBuilder<'_> {
    fn set_response(&mut self, status: u16, description: &str, content: Value) {
        let response = match content {
            Value::Null => json!({ "description": description }),
            content => json!({ "description": description, "content": content }),
        };
        self.operation.insert(
            "responses".into(),
            json!({ (status.to_string()): response }),
        );
    }
}

/// A handler whose signature determines the OpenAPI description of its request and response.
pub(super) trait OpenApiHandler<D> {
    fn describe(builder: &mut OpenApiOperationBuilder<'_>);
}

macro_rules! impl_describe_handler {
    ($($argument:ident),*) => {
        impl<F, A, R, $($argument),*> OpenApiHandler<(A, $($argument,)*)> for F
        where
            F: Fn($($argument),*) -> R,
            R: Future<Output = A>,
            A: OpenApiResponse,
            $($argument: OpenApiExtractor),*
        {
            fn describe(builder: &mut OpenApiOperationBuilder<'_>) {
                $($argument::describe_request(builder);)*
                A::describe_response(builder);
            }
        }
    };
}

impl_describe_handler!();
impl_describe_handler!(A1);
impl_describe_handler!(A1, A2);
impl_describe_handler!(A1, A2, A3);
impl_describe_handler!(A1, A2, A3, A4);
impl_describe_handler!(A1, A2, A3, A4, A5);
impl_describe_handler!(A1, A2, A3, A4, A5, A6);

/// An extractor that can add itself to an OpenAPI operation.
pub(super) trait OpenApiExtractor {
    /// Describes nothing by default.
    fn describe_request(_: &mut OpenApiOperationBuilder<'_>) {}
}

impl<T> OpenApiExtractor for State<T> {}
/// Path parameters are derived from the route's path instead.
impl<T> OpenApiExtractor for Path<T> {}
impl<T> OpenApiExtractor for Option<Extension<T>> {}
impl OpenApiExtractor for HeaderMap {}
impl OpenApiExtractor for Request {}
impl OpenApiExtractor for Body {}
impl OpenApiExtractor for Result<Bytes, BytesRejection> {}

impl<T: JsonSchema> OpenApiExtractor for Query<T> {
    fn describe_request(builder: &mut OpenApiOperationBuilder<'_>) {
        let schema = T::json_schema(builder.schemas).to_value();
        let required = |name: &str| {
            schema["required"]
                .as_array()
                .is_some_and(|names| names.contains(&name.into()))
        };
        let parameter = |(name, schema): (&String, &Value)| {
            let required = required(name);
            let schema = non_nullable(schema);
            json!({ "name": name, "in": "query", "required": required, "schema": schema })
        };
        let parameters: Vec<Value> = schema["properties"]
            .as_object()
            .into_iter()
            .flatten()
            .map(parameter)
            .collect();
        builder
            .operation
            .insert("parameters".into(), parameters.into());
    }
}

/// Removes `null` from a query parameter's schema, since a parameter that is present always has a
/// value.
fn non_nullable(schema: &Value) -> Value {
    let mut schema = schema.clone();
    if let Some(first) = schema["type"]
        .as_array()
        .and_then(|types| types.first().cloned())
    {
        schema["type"] = first;
    }
    schema["anyOf"]
        .as_array()
        .and_then(|choices| choices.first().cloned())
        .unwrap_or(schema)
}

impl<T: JsonSchema> OpenApiExtractor for Json<T> {
    fn describe_request(builder: &mut OpenApiOperationBuilder<'_>) {
        let schema = builder.schemas.subschema_for::<T>();
        let body =
            json!({ "required": true, "content": { "application/json": { "schema": schema } } });
        builder.operation.insert("requestBody".into(), body);
    }
}

/// A handler return type that can add itself to an OpenAPI operation.
pub(super) trait OpenApiResponse {
    fn describe_response(builder: &mut OpenApiOperationBuilder<'_>);
}

/// Errors are described once, in a response component that all operations share.
impl<T: OpenApiResponse> OpenApiResponse for Result<T, ApiError> {
    fn describe_response(builder: &mut OpenApiOperationBuilder<'_>) {
        T::describe_response(builder);
    }
}

impl<T: JsonSchema> OpenApiResponse for Json<T> {
    fn describe_response(builder: &mut OpenApiOperationBuilder<'_>) {
        let schema = builder.schemas.subschema_for::<T>();
        builder.set_response(
            200,
            "Success.",
            json!({ "application/json": { "schema": schema } }),
        );
    }
}

/// The only bare status code that handlers return is 204.
impl OpenApiResponse for StatusCode {
    fn describe_response(builder: &mut OpenApiOperationBuilder<'_>) {
        builder.set_response(Self::NO_CONTENT.as_u16(), "Success.", Value::Null);
    }
}

/// The media types of a raw response are set with `ApiRoutes::media_types`.
impl OpenApiResponse for Response {
    fn describe_response(builder: &mut OpenApiOperationBuilder<'_>) {
        builder.set_response(200, "Success.", Value::Null);
    }
}
