/** Derives the endpoints from the declarations of the admin operations. */
import * as Clock from "effect/Clock"
import * as Effect from "effect/Effect"
import * as Predicate from "effect/Predicate"
import type { Page } from "../../../encoding/page.ts"
import * as Input from "../../admin/input.ts"
import * as Operation from "../../admin/operation.ts"
import { collect, filterPages } from "../../admin/pages.ts"
import { DENIED } from "./authorization.ts"
import { badRequest, type Endpoint, NO_TARGET, type RunContext } from "./endpoint.ts"
import { mayOpen } from "./subjects.ts"

/** The bounds of the scan for one page. If it reaches one, the page is shorter than its limit and has a cursor. */
const SCAN_BOUNDS = { scanLimit: 1_000, timeLimitMillis: 2_000 }

/** Reads a page of the rows that the viewer may see. Denied rows do not count towards the limit. */
export const readVisiblePage = Effect.fnUntraced(function*<I, Row, E>(
  list: Operation.List<string, I, Page<Row>, E>,
  input: I & { readonly limit: number; readonly cursor: string | undefined },
  mayRead: Operation.MayRead
) {
  const source = filterPages(Operation.pages(list, input), Operation.disclose(list, input, mayRead))
  const { cursor, items } = yield* collect(source, { ...SCAN_BOUNDS, limit: input.limit, cursor: input.cursor })
  if (cursor === undefined || items.length < input.limit) return { items, cursor }
  // A cursor after the last visible row would reveal that denied rows follow.
  const next = yield* collect(source, { ...SCAN_BOUNDS, limit: 1, cursor })
  return { items, cursor: next.items.length === 0 && next.cursor === undefined ? undefined : cursor }
})

const read = Effect.fnUntraced(function*(operation: Operation.Query | Operation.List, input: any, context: RunContext) {
  const mayRead: Operation.MayRead = (subject) => mayOpen(context, subject)
  if (operation.kind === "query") {
    const result = yield* Operation.execute(operation, input, mayRead)
    const [visible] = yield* Operation.disclose(operation, input, mayRead)([result])
    return visible ?? (yield* DENIED)
  }
  const start = input.cursor && context.cursors.decrypt(input.cursor)
  if (start === undefined && input.cursor !== undefined) {
    return yield* badRequest("The cursor is invalid, or the dashboard has been restarted. Open the first page.")
  }
  const { cursor, items } = yield* readVisiblePage(operation, { ...input, cursor: start }, mayRead)
  return { items, cursor: cursor === undefined ? undefined : context.cursors.encrypt(cursor) }
})

/** Returns the endpoint of an operation, or none if the operation has no target. */
export const toEndpoints = (operation: Operation.Any): ReadonlyArray<Endpoint> => {
  const { name, target } = operation
  if (target === undefined) return []
  const plan = <A>(
    fields: Readonly<Record<string, unknown>>,
    run: (input: unknown, context: RunContext) => Effect.Effect<A, Operation.Failure, any>
  ) =>
    "values" in fields
      ? Effect.fail(badRequest("\"values\" is an option of the dashboard, and not of a request."))
      : Effect.mapBoth(Input.decodeNamed(operation, fields, operation.kind === "mutation"), {
        onFailure: ({ message }) => badRequest(message),
        onSuccess: (input) => ({
          subject: { ...NO_TARGET, ...target(input), operation: name as never, isWrite: operation.kind === "mutation" },
          run: (context: RunContext) => run({ ...input, values: context.values }, context)
        })
      })
  if (operation.kind !== "mutation") {
    const respond = (input: unknown, context: RunContext) =>
      Effect.zipWith(read(operation, input, context), Clock.currentTimeMillis, (result, now) => ({ ...result, now }))
    return [{ _tag: "Query", path: name, parse: (params) => plan(params, respond) }]
  }
  const change = (input: unknown) =>
    Effect.map(Operation.execute(operation, input), (output) => operation.report(output, input))
  return [{
    _tag: "Mutation",
    parse: (body) => {
      const { operation: requested, ...fields } = Predicate.isObject(body) ? body : {} as Record<string, unknown>
      return requested === name ? plan(fields, change) : undefined
    }
  }]
}
