//! Parses the queries and selectors of a request before it becomes a job.

use crate::http::app::App;
use crate::http::params::Params;
use crate::http::reply::ApiError;
use metrolith_model::TenantId;
use metrolith_model::error::Error;
use metrolith_promql::ast::Ast;

/// Maximum query length for endpoints that parse a query without evaluating it. The AST is far larger than the text.
const MAX_PARSE_BYTES: usize = 128 << 10;

pub(in crate::http) fn parse_text(app: &App, text: &str) -> Result<Ast, String> {
    if text.len() > MAX_PARSE_BYTES {
        return Err(format!("a query of {} bytes is too long for this API (limit {MAX_PARSE_BYTES})", text.len()));
    }
    metrolith_promql::parse(text, app.queries.parse_options()).map_err(|e| e.to_string())
}

/// Calls `parse`. Compiling regular expressions is work of the tenant, which must not hold up the async workers.
pub(super) async fn parse_in_turn<T: Send + 'static>(
    app: &App,
    tenant: &TenantId,
    params: &Params,
    parse: impl FnOnce(&Params) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    if !params.may_have_pattern() {
        return parse(params);
    }
    let params = params.clone();
    app.queries.parse_in_turn(tenant, move || parse(&params)).await.map_err(|e| ApiError::of(&Error::from(e)))?
}
