//! An axum service with sessions and a read-through cache. It starts, and serves products, also while the cluster is down.
//!
//! With `generation dev` running: `cargo run -p generation-client --features json --example web_service`
//!
//! ```text
//! curl localhost:3000/products/7
//! curl -c cookies -d ada localhost:3000/session
//! curl -b cookies -X PUT --json '{"name":"tea","cents":500}' localhost:3000/products/7
//! curl -b cookies -X DELETE localhost:3000/session
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRequestParts, Path, State};
use axum::http::header::{COOKIE, SET_COOKIE};
use axum::http::{StatusCode, request::Parts};
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use generation_client::cache::{self, Utf8, WhenUnavailable};
use generation_client::{Cache, Client, ClientBuilder};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::Mutex;

#[derive(Clone, Serialize, Deserialize)]
struct Product {
    name: String,
    cents: u64,
}

/// Stands in for a SQL database.
struct Database(Mutex<BTreeMap<u64, Product>>);

impl Database {
    async fn product(&self, id: u64) -> std::io::Result<Option<Product>> {
        println!("querying product {id}");
        Ok(self.0.lock().await.get(&id).cloned())
    }
}

#[derive(Clone)]
struct App {
    database: Arc<Database>,
    /// `None` is cached too, so that requests for a missing product do not all reach the database.
    products: Cache<cache::Json<Option<Product>>>,
    /// User names by session id. Reads are linearizable, so a sign-out holds at once in every instance of the service.
    sessions: Cache<Utf8>,
}

/// A handler that takes a session refuses requests without one.
struct Session {
    id: String,
    user: String,
}

impl FromRequestParts<App> for Session {
    type Rejection = StatusCode;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, StatusCode> {
        let cookies = parts
            .headers
            .get(COOKIE)
            .and_then(|header| header.to_str().ok())
            .unwrap_or_default();
        let id = cookies
            .split(';')
            .find_map(|cookie| cookie.trim().strip_prefix("session="));
        let id = id
            .filter(|id| id.len() == 32)
            .ok_or(StatusCode::UNAUTHORIZED)?
            .to_owned();
        let user = app.sessions.get(&id).await.map_err(unavailable)?;
        user.map(|user| Self { id, user }).ok_or(StatusCode::UNAUTHORIZED)
    }
}

/// A real service checks a password here, and adds `Secure` to the cookie.
async fn sign_in(State(app): State<App>, user: String) -> Result<impl IntoResponse, StatusCode> {
    let mut random = [0; 16];
    getrandom::fill(&mut random).map_err(unavailable)?;
    let id = format!("{:032x}", u128::from_le_bytes(random));
    app.sessions.put(&id, &user).await.map_err(unavailable)?;
    Ok([(SET_COOKIE, format!("session={id}; HttpOnly; SameSite=Strict; Path=/"))])
}

async fn sign_out(State(app): State<App>, session: Session) -> Result<(), StatusCode> {
    app.sessions.invalidate(session.id).await.map_err(unavailable)
}

async fn read_product(State(app): State<App>, Path(id): Path<u64>) -> Result<Json<Product>, StatusCode> {
    let product = app
        .products
        .get_or_load(id.to_string(), || app.database.product(id))
        .await;
    product.map_err(unavailable)?.map(Json).ok_or(StatusCode::NOT_FOUND)
}

async fn write_product(
    State(app): State<App>,
    Path(id): Path<u64>,
    session: Session,
    Json(product): Json<Product>,
) -> Result<(), StatusCode> {
    println!("{:?} changes product {id}", session.user);
    // First the database, then the cache. In a task, because axum drops a handler whose client disconnects.
    let change = tokio::spawn(async move {
        app.database.0.lock().await.insert(id, product);
        app.products.invalidate(id.to_string()).await
    });
    change.await.map_err(unavailable)?.map_err(unavailable)
}

fn unavailable(error: impl std::fmt::Display) -> StatusCode {
    eprintln!("{error}");
    StatusCode::SERVICE_UNAVAILABLE
}

pub(crate) async fn serve(client: Client, listener: TcpListener) -> std::io::Result<()> {
    let tea = Product {
        name: "tea".to_owned(),
        cents: 450,
    };
    let app = App {
        database: Arc::new(Database(Mutex::new([(7, tea)].into()))),
        products: client
            .cache("example:product:")
            .ttl(Duration::from_mins(5))
            .near(16 << 20, Duration::from_secs(1))
            .when_unavailable(WhenUnavailable::Load),
        sessions: client
            .cache("example:session:")
            .expire_after_idle(Duration::from_hours(12)),
    };
    let routes = Router::new()
        .route("/session", post(sign_in).delete(sign_out))
        .route("/products/{id}", get(read_product).put(write_product));
    axum::serve(listener, routes.with_state(app)).await
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = ClientBuilder::from_env()?
        .timeout(Duration::from_secs(1))
        .connect_lazy()?;
    let address = std::env::args().nth(1).unwrap_or_else(|| "127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;
    println!("listening on http://{}", listener.local_addr()?);
    Ok(serve(client, listener).await?)
}
