/**
 * Derives the dashboard's HTTP endpoints from the declarations of the admin operations, so that all of them are
 * authorized, redacted and audited by the same code. A request is parsed into a `Plan`: the objects that it names (its
 * target), which the routes pass to the application's `authorize`, and the function that runs if they are allowed.
 */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import * as Record from "effect/Record"
import type { Tenant } from "../../../../Tenant.ts"
import { OperationRefused } from "../../../base/diagnostics/operationRefused.ts"
import type { Page } from "../../../base/encoding/page.ts"
import { logWarning } from "../../../base/telemetry/logging.ts"
import { OPERATIONS } from "../../admin/allOperations.ts"
import { type Operator, recordDenial, runMutation } from "../../admin/audit/auditedMutation.ts"
import * as Input from "../../admin/operation/input.ts"
import * as Operation from "../../admin/operation/operation.ts"
import { collect, filterPages, runTransaction } from "../../admin/operation/scan.ts"
import { DENIED, RequestError } from "./authorization.ts"
import { badRequest, type Endpoint, NO_TARGET, type Plan, type RunContext } from "./endpoint.ts"
import { redactChildren } from "./errorTexts.ts"
import { mayOpen } from "./subjects.ts"

/** The bounds of the scan for one page. If it reaches one, the page is shorter than its limit and has a cursor. */
const SCAN_BOUNDS = { scanLimit: 1_000, timeLimitMillis: 2_000 }

/** Reads a page of those rows of a list that the viewer may see. Its cursors are encrypted. */
export const readVisiblePage = Effect.fnUntraced(function*<I, P extends Page<unknown>, E>(
  list: Operation.List<string, I, P, E>,
  input: NoInfer<I>,
  { cursor: text, limit }: { readonly limit: number; readonly cursor: string | undefined },
  context: RunContext
) {
  const { cursors } = context
  const mayRead: Operation.MayRead = (subject) => mayOpen(context, subject)
  const source = filterPages(Operation.pages(list, input, mayRead), Operation.disclose(list, input, mayRead))
  const start = text && cursors.decrypt(text)
  if (start === undefined && text !== undefined) {
    return yield* badRequest("The cursor is invalid, or the dashboard has been restarted. Open the first page.")
  }
  const { cursor, items, scanned } = yield* collect(source, { ...SCAN_BOUNDS, limit, cursor: start })
  if (cursor === undefined) return { items, scanned, cursor }
  // A cursor after the last visible row would reveal that denied rows follow.
  const next = items.length < limit ? undefined : yield* collect(source, { ...SCAN_BOUNDS, limit: 1, cursor })
  const isLastPage = next?.items.length === 0 && next.cursor === undefined
  return { items, scanned, cursor: isLastPage ? undefined : cursors.encrypt(cursor) }
})

const read = Effect.fnUntraced(function*(operation: Operation.Query | Operation.List, input: any, context: RunContext) {
  const mayRead: Operation.MayRead = (subject) => mayOpen(context, subject)
  if (operation.kind === "query") {
    const result = yield* Operation.execute(operation, input, mayRead)
    const [visible] = yield* Operation.disclose(operation, input, mayRead)([result])
    return visible ?? (yield* DENIED)
  }
  const { cursor, items } = yield* readVisiblePage(operation, input, input, context)
  return { items, cursor }
})

/** Decodes the fields of a request for an operation that has a target. */
const toPlan = <A>(
  operation: Operation.Any,
  fields: Readonly<Record<string, unknown>>,
  run: (input: unknown, context: RunContext) => Effect.Effect<A, Operation.Failure, Tenant>,
  onDenied?: (input: unknown) => Plan<A>["onDenied"]
): Effect.Effect<Plan<A>, RequestError> => {
  // `values` shows data whose secret fields are unknown, so only the dashboard's configuration may set it.
  if ("values" in fields) {
    return Effect.fail(badRequest("\"values\" is an option of the dashboard, and not of a request."))
  }
  // A page of whole values could exhaust the memory of the application that mounts the dashboard.
  if ("full" in fields) return Effect.fail(badRequest("\"full\" is an option of the CLI and of Admin."))
  const isWrite = operation.kind === "mutation"
  const { resolve } = operation
  const planFor = (input: object): Plan<A> => ({
    subject: { ...NO_TARGET, ...operation.target!(input), operation: operation.name as never, isWrite },
    run: (context) => run({ ...input, values: context.values }, context),
    onDenied: onDenied?.(input)
  })
  return Effect.mapBoth(Input.decodeNamed(operation, fields, isWrite), {
    onFailure: ({ message }) => badRequest(message),
    onSuccess: (input) => ({
      ...planFor(input),
      resolve: resolve &&
        Effect.map(runTransaction(() => resolve(input)), (other) => other === input ? undefined : planFor(other))
    })
  })
}

/** An operation without a target cannot be authorized, so the dashboard does not offer it. */
const OFFERED = OPERATIONS.filter(({ target }) => target !== undefined) as ReadonlyArray<Operation.Any>

export const endpoints = OFFERED.filter((operation) => operation.kind !== "mutation").map((operation): Endpoint => {
  const respond = (input: unknown, context: RunContext) =>
    Effect.zipWith(read(operation, input, context), Clock.currentTimeMillis, (result, now) => ({ ...result, now }))
  return { path: operation.name, parse: (params) => toPlan(operation, params, respond) }
})

const NO_USER_WARNING = "the audit trail has no user for a change through the dashboard. " +
  "Give Dashboard.layer an identify function that returns the name of each authorized user"

/**
 * Parses the body of a mutation. The plan's result is a confirmation for the user, and `show` receives its progress. With
 * `warn: true`, the plan needs the same permission, but changes nothing and returns the mutation's warning.
 */
export const parseMutation = (
  body: unknown,
  operator: Operator,
  show: (progress: string) => void
): Effect.Effect<Plan<string>, RequestError> => {
  const { operation: requested, ...fields } = Predicate.isObject(body) ? body : {} as Record<string, unknown>
  const operation = OFFERED.find(({ name }) => name === requested)
  if (operation?.kind !== "mutation") return Effect.fail(badRequest("The body is not a valid operation."))
  const { warn } = operation
  if (warn !== undefined && fields["warn"] === true) {
    const readWarning = (input: unknown) => Effect.map(runTransaction(() => warn(input)), (text) => text ?? "")
    return toPlan(operation, Record.remove(fields, "warn"), readWarning)
  }
  return toPlan(
    operation,
    fields,
    Effect.fnUntraced(function*(input: any, context) {
      if (operator.user === undefined) yield* logWarning(NO_USER_WARNING)
      const run = runMutation(operation, input, operator, show)
      // A closed request must not leave a change of several transactions half done.
      const canEndHalfway = operation.ownsTransactions === true && input.dryRun !== true
      const mayRead: Operation.MayRead = (subject) => mayOpen(context, subject)
      const output = yield* Effect.catchIf(
        canEndHalfway ? context.outlastRequest(run) : run,
        (error) => error instanceof OperationRefused,
        (error) =>
          Effect.flatMap(
            redactChildren(error.message, mayRead),
            (message) => new RequestError({ status: 409, message })
          )
      )
      const visible = operation.redact === undefined ? output : yield* operation.redact(output, mayRead, input)
      return yield* redactChildren(operation.report(visible, input), mayRead)
    }),
    // Denials are recorded only for signed-in users, so that an anonymous requester cannot put load on the store.
    (input) => operator.user === undefined ? undefined : recordDenial(operation, input, operator)
  )
}
