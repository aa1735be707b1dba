//! Gives all handlers one type.
//!
//! axum's routing is generic over the handler. For each type, the compiler would repeat that code and prove again that
//! the handler's future is `Send`.

use std::sync::Arc;

use axum::extract::Request;
use axum::handler::Handler;
use axum::response::Response;
use futures::future::BoxFuture;

use super::app::App;

type Answer = BoxFuture<'static, Response>;

#[derive(Clone)]
pub(super) struct BoxedHandler(Arc<dyn Fn(Request, App) -> Answer + Send + Sync>);

pub(super) fn boxed<T>(handler: impl Handler<T, App, Future = Answer>) -> BoxedHandler {
    BoxedHandler(Arc::new(move |request, app| handler.clone().call(request, app)))
}

impl Handler<Self, App> for BoxedHandler {
    type Future = Answer;

    fn call(self, request: Request, app: App) -> Answer {
        self.0(request, app)
    }
}
