//! `cel`: an operator's own condition.
//!
//! The interpreter has no cost limit, so every loop gets a call in its condition that spends from a
//! budget. One iteration can copy or compare a whole object, so larger objects get fewer.

use std::collections::{HashMap, HashSet};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use cel::common::ast::{CallExpr, EntryExpr, Expr, IdedExpr, LiteralValue, operators};
use cel::parser::Parser;
use cel::{Context, Value as Cel};
use serde_json::{Value, json};

use super::fence::{PODS, grace_period};
use super::operation::{Action, Operation};
use super::spec::Invalid;

/// Long enough for any readable condition.
const SOURCE_BYTES_MAX: usize = 4096;

/// Parsing and evaluation are recursive.
const DEPTH_MAX: u16 = 32;

/// Without optimization, each needs between 2 and 8 MiB at that depth.
const STACK_BYTES: usize = 32 << 20;

/// Loop iterations of one evaluation, on small objects.
const ITERATIONS_MAX: i64 = 10_000;

/// Iterations times JSON values in the objects: a Deployment has a few hundred values.
const WORK_MAX: i64 = 2_000_000;

const SPEND: &str = "@spend";

/// The variables, and the type names that parse as variables.
const NAMES: [&str; 13] = [
    "object",
    "oldObject",
    "request",
    "bool",
    "bytes",
    "double",
    "int",
    "list",
    "map",
    "null_type",
    "string",
    "type",
    "uint",
];

pub(super) struct Condition {
    expression: IdedExpr,
    /// Shown when the expression is false.
    message: String,
    pub(super) actions: Vec<Action>,
}

impl Condition {
    pub(super) fn compile(
        source: &str,
        message: Option<String>,
        actions: &[Action],
    ) -> Result<Self, Invalid> {
        if source.len() > SOURCE_BYTES_MAX {
            return Err(Invalid::TooLong(SOURCE_BYTES_MAX));
        }
        let parsed = on_large_stack(|| parse(source));
        let mut expression = parsed.map_err(|error| Invalid::NoThread(error.kind()))??;
        meter(&mut expression, &mut NAMES.map(str::to_owned).into())?;
        let one_line = || source.split_whitespace().collect::<Vec<_>>().join(" ");
        Ok(Condition {
            expression,
            message: message.unwrap_or_else(|| format!("the condition is false: {}", one_line())),
            actions: actions.to_vec(),
        })
    }

    /// Why the operation is not allowed. An evaluation that fails does not allow it.
    pub(super) fn check(
        &self,
        op: &Operation<'_>,
        options: Option<&Value>,
        old: &Value,
        new: Option<&Value>,
    ) -> Option<String> {
        let evaluate = || self.evaluate(op, options, old, new);
        // An optimized interpreter fits the request's own stack.
        if !cfg!(debug_assertions) {
            return evaluate();
        }
        on_large_stack(evaluate)
            .unwrap_or_else(|error| Some(format!("the condition cannot be evaluated: {error}")))
    }

    fn evaluate(
        &self,
        op: &Operation<'_>,
        options: Option<&Value>,
        old: &Value,
        new: Option<&Value>,
    ) -> Option<String> {
        // The expression may depend on the caller.
        if op.has_unknown_caller() {
            return Some("the caller is unknown".to_owned());
        }
        let mut size = 0;
        let mut context = Context::default();
        let new = new.unwrap_or(&Value::Null);
        for (name, value) in [
            ("object", new),
            ("oldObject", old),
            ("request", &request(op, options, old)),
        ] {
            context.add_variable_from_value(name, convert(value, &mut size));
        }
        let iterations = (WORK_MAX / size).clamp(1, ITERATIONS_MAX);
        let left = Arc::new(AtomicI64::new(iterations));
        let budget = Arc::clone(&left);
        context
            .add_function(SPEND, move || budget.fetch_sub(1, Ordering::Relaxed) > 0)
            .expect("no standard function has this name");
        let result = context.resolve(&self.expression);
        if left.load(Ordering::Relaxed) < 0 {
            return Some(format!(
                "the condition needs more than {iterations} loop iterations"
            ));
        }
        match result {
            Ok(Cel::Bool(true)) => None,
            Ok(Cel::Bool(false)) => Some(self.message.clone()),
            Ok(_) => Some("the condition does not evaluate to a boolean".to_owned()),
            Err(cel::ExecutionError::NoSuchKey(key)) => {
                Some(format!("the condition reads the missing field {key:?}"))
            }
            Err(cel::ExecutionError::UndeclaredReference(name)) => {
                Some(format!("the condition uses the unknown function {name:?}"))
            }
            // Other errors quote values, which the caller may not be allowed to read.
            Err(_) => Some("the condition failed with a type or arithmetic error".to_owned()),
        }
    }
}

/// A stack overflow would abort the process, and the runtime's threads have 2 MiB.
fn on_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> std::io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
        let result = thread.spawn_scoped(scope, work)?.join();
        Ok(result.unwrap_or_else(|panic| resume_unwind(panic)))
    })
}

fn parse(source: &str) -> Result<IdedExpr, Invalid> {
    let parser = Parser::new().max_recursion_depth(DEPTH_MAX);
    let parsed = parser.enable_optional_syntax(true).parse(source);
    parsed.map_err(|failure| {
        let place = failure.errors.first().map(|error| {
            let (line, column) = error.pos;
            format!(" at {line}:{column}: {}", error.msg)
        });
        Invalid::Syntax(place.unwrap_or_default())
    })
}

/// The fields of an AdmissionRequest that both entrances know. Unknown options are left out, so that
/// a condition on them fails.
fn request(op: &Operation<'_>, options: Option<&Value>, old: &Value) -> Value {
    let resource = op.resource;
    let mut request = json!({
        "operation": op.action.as_str().to_ascii_uppercase(),
        "resource": {"group": resource.group, "version": resource.version, "resource": resource.plural},
        "subResource": op.subresource,
        "namespace": op.namespace,
        "name": op.name,
        "userInfo": {"username": op.user.name, "uid": op.user.uid, "groups": op.user.groups},
        "dryRun": op.is_dry_run,
    });
    if let (Some(fields), Some(options)) = (request.as_object_mut(), options) {
        fields.insert("options".to_owned(), admitted(op, options, old));
    }
    request
}

/// The options as an apiserver completes them before admission.
fn admitted(op: &Operation<'_>, options: &Value, old: &Value) -> Value {
    let mut fields = options.as_object().cloned().unwrap_or_default();
    fields.retain(|_, value| !value.is_null());
    let kind = match op.action {
        Action::Update => "UpdateOptions",
        Action::Delete => "DeleteOptions",
    };
    fields.insert("kind".to_owned(), kind.into());
    fields.insert("apiVersion".to_owned(), "meta.k8s.io/v1".into());
    if op.action == Action::Delete && op.resource == PODS {
        fields.insert(
            "gracePeriodSeconds".to_owned(),
            grace_period(options, old).into(),
        );
    }
    fields.into()
}

/// Whole numbers become `int`, as in Kubernetes; the library's own conversion makes them `uint`.
fn convert(value: &Value, size: &mut i64) -> Cel {
    *size += 1;
    match value {
        Value::Null => Cel::Null,
        Value::Bool(it) => Cel::Bool(*it),
        Value::Number(it) => it
            .as_i64()
            .map_or_else(|| Cel::Float(it.as_f64().unwrap_or(f64::NAN)), Cel::Int),
        Value::String(it) => {
            *size += i64::try_from(it.len() / 256).unwrap_or(0);
            it.as_str().into()
        }
        Value::Array(items) => items
            .iter()
            .map(|it| convert(it, size))
            .collect::<Vec<_>>()
            .into(),
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(key, it)| (key.clone(), convert(it, size)));
            fields.collect::<HashMap<_, _>>().into()
        }
    }
}

/// Makes every loop spend from the budget, and rejects unknown variables and functions.
fn meter(node: &mut IdedExpr, names: &mut HashSet<String>) -> Result<(), Invalid> {
    let id = node.id;
    let mut children: Vec<&mut IdedExpr> = Vec::new();
    match &mut node.expr {
        Expr::Ident(name) if !names.contains(name.as_str()) && name != "optional" => {
            return Err(Invalid::Variable(name.to_string()));
        }
        Expr::Struct(_) => return Err(Invalid::Message),
        Expr::Call(call) => {
            check_function(call)?;
            children.extend(call.target.as_deref_mut().into_iter().chain(&mut call.args))
        }
        Expr::Select(select) => children.push(&mut select.operand),
        Expr::List(list) => children.extend(&mut list.elements),
        Expr::Map(map) => {
            for entry in &mut map.entries {
                if let EntryExpr::MapEntry(entry) = &mut entry.expr {
                    children.extend([&mut entry.key, &mut entry.value]);
                }
            }
        }
        Expr::Comprehension(comprehension) => {
            let comprehension = &mut **comprehension;
            names.extend([
                comprehension.iter_var.clone(),
                comprehension.accu_var.clone(),
            ]);
            names.extend(comprehension.iter_var2.clone());
            let call = |name: &str, args| IdedExpr {
                id,
                expr: Expr::Call(CallExpr {
                    func_name: name.to_owned(),
                    target: None,
                    args,
                }),
            };
            let condition = std::mem::take(&mut comprehension.loop_cond);
            comprehension.loop_cond = call(
                operators::LOGICAL_AND,
                vec![call(SPEND, Vec::new()), condition],
            );
            children.extend([
                &mut comprehension.iter_range,
                &mut comprehension.accu_init,
                &mut comprehension.loop_step,
                &mut comprehension.result,
            ]);
        }
        Expr::Ident(_) | Expr::Literal(_) | Expr::Unspecified => {}
    }
    children.into_iter().try_for_each(|it| meter(it, names))
}

/// The interpreter finds a function only when it calls it, so this calls it without arguments. A
/// function that exists then fails in another way than one that does not.
fn check_function(call: &CallExpr) -> Result<(), Invalid> {
    let name = &call.func_name;
    let is_operator = !name
        .chars()
        .all(|it| it.is_ascii_alphanumeric() || "_.".contains(it));
    if is_operator {
        return Ok(());
    }
    let node = |expr| IdedExpr { id: 0, expr };
    let target = call.target.as_deref().map(|target| match &target.expr {
        // A namespace, as in `optional.of(1)`.
        Expr::Ident(it) if it == "optional" => target.clone(),
        _ => node(Expr::Literal(LiteralValue::Null)),
    });
    let probe = node(Expr::Call(CallExpr {
        func_name: name.clone(),
        target: target.map(Box::new),
        args: Vec::new(),
    }));
    match Context::default().resolve(&probe) {
        Err(cel::ExecutionError::UndeclaredReference(_)) => Err(Invalid::Function(name.clone())),
        _ => Ok(()),
    }
}
