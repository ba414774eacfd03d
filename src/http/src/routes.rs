//! Which listener serves which routes. The routers are built once, inside a runtime, so a module may spawn its background tasks here.

use axum::Router;
use http::{Method, StatusCode};

use crate::api;
use crate::error::ApiError;
use crate::health::Health;
use crate::state::AppState;
use crate::{diagnostics, metrics, trace};

/// The routers of the API listener and of the metrics listener.
pub(crate) fn build(state: &AppState, has_metrics_listener: bool) -> (Router, Router) {
    // Served by both listeners, without credentials.
    let checks = Health::new(state);
    let health = checks.routes();
    // Served by the metrics listener if there is one, without credentials.
    let metrics = metrics::routes(state, &checks, trace::start(state));
    let mut main = api::routes()
        .merge(crate::console::routes(state))
        .merge(diagnostics::routes())
        .merge(health.clone());
    if !has_metrics_listener {
        main = main.merge(metrics.clone());
    }
    (finish(main, state), finish(health.merge(metrics), state))
}

fn finish(router: Router<AppState>, state: &AppState) -> Router {
    let unknown = async || {
        let message = "there is no such route on this listener; /openapi.json lists the API";
        ApiError::new(StatusCode::NOT_FOUND, "unknown_route", message)
    };
    let wrong_method = async |method: Method| {
        let message = format!("this route does not take {method}; see the Allow header");
        ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed", message)
    };
    router
        .fallback(unknown)
        .method_not_allowed_fallback(wrong_method)
        .with_state(state.clone())
}
