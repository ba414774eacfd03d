//! The routes under `/v1`, and their description at `/openapi.json`.

mod batch;
mod body;
mod collection;
mod command;
mod conditions;
mod decimal;
mod document;
mod element;
mod idempotency;
mod item;
mod kv;
mod openapi;
mod options;
mod ordered;
mod page;
mod params;
mod prefix;
mod row;
mod scan;
mod status;
mod txn;
mod watch;

use axum::Router;
use axum::routing::{get, post};

pub use self::command::CommandResult;
pub use self::document::{TransactionResults, parse_transaction};
pub use self::item::JsonItem;
use crate::state::AppState;

pub(crate) fn routes() -> Router<AppState> {
    let keyed = [
        ("/v1/kv", get(kv::get).put(kv::put).delete(kv::delete)),
        ("/v1/items", get(collection::items)),
        ("/v1/incr", post(kv::incr)),
        ("/v1/touch", post(kv::touch)),
    ];
    let mut router = Router::new();
    for (path, methods) in keyed {
        for suffix in ["", "/", "/{*key}"] {
            router = router.route(&format!("{path}{suffix}"), methods.clone());
        }
    }
    router
        .route("/v1/batch", post(batch::batch))
        .route("/v1/txn", post(txn::txn))
        .route("/v1/command", post(command::command))
        .route("/v1/console/element", post(element::change))
        .route("/v1/keys", get(scan::keys).delete(prefix::delete_prefix))
        .route("/v1/entries", get(scan::entries))
        .route("/v1/watch", get(watch::watch))
        .route("/v1/status", get(status::status))
        .route("/openapi.json", get(openapi::serve))
}
