//! Parses the text of a query for routes that return its syntax.

use crate::http::app::App;
use metrolith_promql::ast::Ast;

/// Maximum query length for endpoints that parse a query without evaluating it. The AST is far larger than the text.
const MAX_PARSE_BYTES: usize = 128 << 10;

pub(in crate::http) fn parse_text(app: &App, text: &str) -> Result<Ast, String> {
    if text.len() > MAX_PARSE_BYTES {
        return Err(format!("a query of {} bytes is too long for this API (limit {MAX_PARSE_BYTES})", text.len()));
    }
    metrolith_promql::parse(text, app.queries.parse_options()).map_err(|e| e.to_string())
}
