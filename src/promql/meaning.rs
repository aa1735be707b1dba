//! Describes an expression in one line of English.
//!
//! *Invariants:* a description covers the outermost operation only, not its operands. The matches are exhaustive, so a
//! new function or operator needs a description to compile.
//!
//! *Not here:* printing PromQL (`printer`), costs (`explain`).

use std::sync::Arc;

use crate::ast::{Aggregate, AggregateOp, Ast, At, Binary, BinaryOp, Cardinality, Expr, ExprId, Matching, Shift};
use crate::signature::FunctionName;
use metrolith_model::time::format_duration_ms;

/// Describes the expression `id`.
pub fn meaning(ast: &Ast, id: ExprId) -> String {
    match ast.expr(id) {
        Expr::Number { .. } | Expr::Duration(_) => "A number".to_owned(),
        Expr::String(_) => "A string".to_owned(),
        Expr::Paren(_) | Expr::Unary { negative: false, .. } => "The value of its operand".to_owned(),
        Expr::Unary { .. } => "Changes the sign of each value".to_owned(),
        Expr::Vector(selector) => {
            let sample = if selector.smoothed { "an interpolated value" } else { "the newest sample" };
            format!("Selects {sample} of each matching series{}", shift(ast, &selector.shift))
        }
        Expr::Matrix(matrix) => {
            let range = duration(ast, matrix.range_ms, matrix.range_expr);
            let shift = ast.selector(id).map(|selector| shift(ast, &selector.shift)).unwrap_or_default();
            format!("Selects the samples of the last {range} of each matching series{shift}")
        }
        Expr::Subquery(subquery) => {
            let step = match (subquery.step_ms, subquery.step_expr) {
                (0, None) => "at the default interval".to_owned(),
                (ms, expr) => format!("every {}", duration(ast, ms, expr)),
            };
            let range = duration(ast, subquery.range_ms, subquery.range_expr);
            format!("Evaluates its operand {step} over the last {range}{}", shift(ast, &subquery.shift))
        }
        Expr::Binary(operation) => binary(operation),
        Expr::Aggregate(aggregate) => aggregation(aggregate),
        Expr::Call(call) => function(call.function.id).to_owned(),
    }
}

/// A duration, as it was written if it is an expression.
fn duration(ast: &Ast, ms: i64, expr: Option<ExprId>) -> String {
    let written = expr.map(|id| ast.span(id)).and_then(|span| ast.text.get(span.start as usize..span.end as usize));
    written.map_or_else(|| format_duration_ms(ms), str::to_owned)
}

fn shift(ast: &Ast, shift: &Shift) -> String {
    let at = match shift.at {
        None => "",
        Some(At::Time(_)) => ", at a fixed time",
        Some(At::Start) => ", at the start of the query",
        Some(At::End) => ", at the end of the query",
    };
    match (shift.offset_ms, shift.offset_expr) {
        (0, None) => at.to_owned(),
        (ms @ ..0, None) => format!("{at}, {} later", format_duration_ms(ms.saturating_neg())),
        (ms, expr) => format!("{at}, {} earlier", duration(ast, ms, expr)),
    }
}

fn binary(binary: &Binary) -> String {
    let compare = |relation: &str| match binary.return_bool {
        true => format!("1 where the left value is {relation} the right, otherwise 0"),
        false => format!("Keeps the samples where the left value is {relation} the right"),
    };
    let operation = match binary.op {
        BinaryOp::Add => "Adds the two sides".to_owned(),
        BinaryOp::Sub => "Subtracts the right side from the left".to_owned(),
        BinaryOp::Mul => "Multiplies the two sides".to_owned(),
        BinaryOp::Div => "Divides the left side by the right".to_owned(),
        BinaryOp::Mod => "Remainder of the left side divided by the right".to_owned(),
        BinaryOp::Pow => "Raises the left side to the power of the right".to_owned(),
        BinaryOp::Atan2 => "Arc tangent of the left side divided by the right".to_owned(),
        BinaryOp::Eq => compare("equal to"),
        BinaryOp::Ne => compare("different from"),
        BinaryOp::Gt => compare("greater than"),
        BinaryOp::Lt => compare("less than"),
        BinaryOp::Ge => compare("at least"),
        BinaryOp::Le => compare("at most"),
        BinaryOp::And => "Keeps the left series that have a match on the right".to_owned(),
        BinaryOp::Or => "The left series, and the right series that have no match on the left".to_owned(),
        BinaryOp::Unless => "Keeps the left series that have no match on the right".to_owned(),
        BinaryOp::TrimUpper => "Removes the observations above the right side from each histogram".to_owned(),
        BinaryOp::TrimLower => "Removes the observations below the right side from each histogram".to_owned(),
    };
    format!("{operation}{}", binary.matching.as_ref().map(matching).unwrap_or_default())
}

fn matching(matching: &Matching) -> String {
    let labels = match (matching.on, matching.labels.is_empty()) {
        (true, true) => "regardless of labels".to_owned(),
        (true, false) => format!("on {}", list(&matching.labels)),
        (false, true) => "on all labels".to_owned(),
        (false, false) => format!("on all labels except {}", list(&matching.labels)),
    };
    let sides = match matching.cardinality {
        Cardinality::OneToOne | Cardinality::ManyToMany => "",
        Cardinality::ManyToOne => ", many on the left to one on the right",
        Cardinality::OneToMany => ", one on the left to many on the right",
    };
    format!("; series match {labels}{sides}")
}

fn aggregation(aggregate: &Aggregate) -> String {
    let operation = match aggregate.op {
        AggregateOp::Sum => "Adds up all series",
        AggregateOp::Avg => "Averages all series",
        AggregateOp::Min => "Smallest value of all series",
        AggregateOp::Max => "Largest value of all series",
        AggregateOp::Count => "Counts the series",
        AggregateOp::Group => "1 if there is any series",
        AggregateOp::Stddev => "Standard deviation of all series",
        AggregateOp::Stdvar => "Variance of all series",
        AggregateOp::Topk => "Keeps the series with the largest values at each step",
        AggregateOp::Bottomk => "Keeps the series with the smallest values at each step",
        AggregateOp::Quantile => "A quantile of the values of all series",
        AggregateOp::CountValues => "Counts the series that have each value",
        AggregateOp::Limitk => "Keeps a fixed number of the series",
        AggregateOp::LimitRatio => "Keeps a fixed share of the series",
    };
    match (aggregate.without, aggregate.grouping.is_empty()) {
        (false, true) => operation.to_owned(),
        (false, false) => format!("{operation}, grouped by {}", list(&aggregate.grouping)),
        (true, true) => format!("{operation}, grouped by all labels"),
        (true, false) => format!("{operation}, grouped by all labels except {}", list(&aggregate.grouping)),
    }
}

fn list(labels: &[Arc<str>]) -> String {
    labels.join(", ")
}

fn function(name: FunctionName) -> &'static str {
    use FunctionName as F;
    match name {
        F::Abs => "Absolute value of each sample",
        F::Absent => "1 if the operand has no series, otherwise nothing",
        F::AbsentOverTime => "1 if the range has no sample, otherwise nothing",
        F::Acos | F::Asin | F::Atan => "An inverse trigonometric function of each value, in radians",
        F::Cos | F::Sin | F::Tan => "A trigonometric function of each value, taken as radians",
        F::Acosh | F::Asinh | F::Atanh | F::Cosh | F::Sinh | F::Tanh => "A hyperbolic function of each value",
        F::AvgOverTime => "Average of each series over the range",
        F::Ceil | F::Floor | F::Round => "Rounds each value",
        F::Changes => "Counts how often each series changed its value in the range",
        F::Clamp | F::ClampMax | F::ClampMin => "Replaces the values beyond a bound with that bound",
        F::CountOverTime => "Counts the samples of each series in the range",
        F::DayOfMonth | F::DayOfWeek | F::DayOfYear | F::DaysInMonth => "A calendar field of each Unix time, in UTC",
        F::Hour | F::Minute | F::Month | F::Year => "This part of each Unix time, in UTC",
        F::Deg | F::Rad => "Converts each angle between radians and degrees",
        F::Delta => "Change of a gauge over the range",
        F::Deriv => "Per-second slope of a gauge over the range, by linear regression",
        F::DoubleExponentialSmoothing => "Smoothed value of a gauge over the range",
        F::Start | F::End => "Unix time of this end of the query",
        F::Range | F::Step => "This duration of the query, in seconds",
        F::Exp => "Raises e to the power of each value",
        F::FirstOverTime => "Oldest sample of each series in the range",
        F::HistogramAvg => "Average of the observations of each native histogram",
        F::HistogramCount => "Number of observations of each native histogram",
        F::HistogramFraction => "Estimates the share of each histogram's observations between two bounds",
        F::HistogramQuantile | F::HistogramQuantiles => "Estimates quantiles from the buckets of each histogram",
        F::HistogramStddev | F::HistogramStdvar => "Estimates the spread of each native histogram's observations",
        F::HistogramSum => "Sum of the observations of each native histogram",
        F::Idelta => "Difference between the last two samples in the range",
        F::Increase => "Increase of a counter over the range",
        F::Info => "Adds the labels of the matching info series",
        F::Irate => "Per-second increase of a counter between its last two samples in the range",
        F::LabelJoin => "Sets a label to the joined values of other labels",
        F::LabelReplace => "Sets a label from another label, where that matches the regular expression",
        F::LastOverTime => "Newest sample of each series in the range",
        F::Ln | F::Log10 | F::Log2 => "Logarithm of each value",
        F::MadOverTime => "Median absolute deviation of each series over the range",
        F::MaxOf => "The larger of two numbers",
        F::MaxOverTime => "Largest value of each series in the range",
        F::MinOf => "The smaller of two numbers",
        F::MinOverTime => "Smallest value of each series in the range",
        F::Pi => "The number pi",
        F::PredictLinear => "Predicts the value of a gauge by linear regression over the range",
        F::PresentOverTime => "1 for each series that has a sample in the range",
        F::QuantileOverTime => "A quantile of the values of each series in the range",
        F::Rate => "Per-second increase of a counter over the range",
        F::Resets => "Counts how often each counter was reset in the range",
        F::Scalar => "The value of the only series as a number, or NaN unless there is exactly one",
        F::Sgn => "Sign of each value: -1, 0 or 1",
        F::Sort | F::SortDesc => "Sorts the series of an instant query by value",
        F::SortByLabel | F::SortByLabelDesc => "Sorts the series of an instant query by labels",
        F::Sqrt => "Square root of each value",
        F::StartTimestamp => "Unix time from which each sample counts",
        F::StddevOverTime => "Standard deviation of each series over the range",
        F::StdvarOverTime => "Variance of each series over the range",
        F::SumOverTime => "Adds up the samples of each series in the range",
        F::Time => "Unix time of the step",
        F::Timestamp => "Unix time of each sample",
        F::TsOfFirstOverTime | F::TsOfLastOverTime => "Unix time of the sample at this end of the range",
        F::TsOfMaxOverTime | F::TsOfMinOverTime => "Unix time of this extreme value in the range",
        F::Vector => "Turns a number into a series without labels",
    }
}
