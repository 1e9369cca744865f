/**
 * Implements `list`, `find`, `stateTx` and their variants, which read the servers of a definition from the store
 * without sending them messages. `list` and `find` return pages, because a transaction can read only so much.
 */
import * as Effect from "effect/Effect"
import * as Option from "effect/Option"
import * as Result from "effect/Result"
import * as Stream from "effect/Stream"
import type { Transaction } from "../../../Transaction.ts"
import type * as Tuple from "../../../Tuple.ts"
import { formatArgument } from "../../base/diagnostics/formatValue.ts"
import { dieOnMistake } from "../../base/diagnostics/mistakes.ts"
import type { Page } from "../../base/encoding/page.ts"
import { allReads } from "../../base/runtime/eager.ts"
import { logWarning } from "../../base/telemetry/logging.ts"
import { CurrentTenant } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { CurrentAttempt } from "../../store/transaction/attempt/service.ts"
import { transact } from "../../store/transaction/retries/retryLoop.ts"
import { type InvalidOption, InvalidTuid } from "../definition/errors/errors.ts"
import type { Definition } from "../definition/model/model.ts"
import type * as Erased from "../definition/types/erased.ts"
import type { FindOptions } from "../definition/types/queries.ts"
import { readStates } from "../extensions/transactional/stateTx.ts"
import { parseQuery, readIndexPage } from "../features/indexes/find.ts"
import { ServerKeys } from "../storage/layout/layout.ts"
import { decodeTuid, encodeTuid } from "../storage/layout/tuid.ts"
import * as Header from "../storage/rows/header.ts"
import { list } from "./list.ts"
import { checkListOptions } from "./validation.ts"

/** Maximum size of the states of a page, unless it has only one. It is the same as for a page of a projection. */
const MAX_PAGE_BYTES = 1_000_000

interface Item {
  readonly tuid: Tuple.Tuple
}

/** Reads the page of a validated query that follows a cursor. */
type PageReader<A, E> = (cursor: string | undefined) => Effect.Effect<Page<A>, E, Transaction>

type PageStart = Pick<FindOptions, "cursor">

/** Returns how many of the first items have states that fit in a page. Only their headers are read, without conflicts. */
export const countFitting = (tx: Attempt, definition: Definition, items: ReadonlyArray<Item>) =>
  Effect.map(
    allReads(items.map(({ tuid }) => tx.get(new ServerKeys(tx.prefix, tuid, definition).header, "snapshot"))),
    (headers) => {
      let remainingBytes = tx.pageSize(MAX_PAGE_BYTES)
      let count = 0
      for (const header of headers) {
        remainingBytes -= Header.tryDecode(header)?.stateSize ?? 0
        if (remainingBytes < 0) break
        count++
      }
      return Math.max(1, count)
    }
  )

/** An unreadable state keeps its item, so that a count or a sum cannot miss it unnoticed. */
const toListedState = (read: Result.Result<unknown, unknown>) =>
  Result.isSuccess(read) ? { state: read.success } : { state: undefined, error: read.failure }

/** Reads a page, decodes its tuids, and adds the states if the query asks for them. */
const readPage = Effect.fnUntraced(
  function*<Query extends { readonly limit: number; readonly states: boolean }, A extends Item, E>(
    definition: Definition,
    operation: string,
    query: Query,
    read: (query: Query) => Effect.Effect<Page<A>, E, Transaction>
  ) {
    let page = yield* read(query)
    if (query.states) {
      const limit = yield* countFitting(yield* CurrentAttempt, definition, page.items)
      // The attempt has cached the rows, so reading the shorter page only computes its cursor.
      if (limit < page.items.length) page = yield* read({ ...query, limit })
    }
    const problems: Array<string> = []
    const decoded = page.items.flatMap((item) => {
      const tuid = decodeTuid(definition, item.tuid)
      if (Result.isSuccess(tuid)) return [{ stored: item.tuid, item: { ...item, tuid: tuid.success } }]
      problems.push(tuid.failure)
      return []
    })
    if (problems.length > 0) {
      const remedy = "Change the schema so that it accepts those tuids, or delete the servers with Admin.servers.kill"
      yield* logWarning(
        `${definition.name}: ${operation} left out ${problems.length} of its servers, because their stored tuids do ` +
          `not match the tuid schema. ${remedy}`,
        problems[0]
      )
    }
    const states = query.states
      ? yield* readStates(definition, decoded.map(({ stored }) => stored), operation, "scan")
      : undefined
    const items = decoded.map(({ item }, index) => states ? { ...item, ...toListedState(states[index]!) } : item)
    return { items, cursor: page.cursor }
  }
)

/** Reads one page in the current transaction. */
const onePage = <A, E>(reader: Effect.Effect<PageReader<A, E>, InvalidOption>, options: PageStart | undefined) =>
  Effect.flatMap(dieOnMistake(reader), (read) => read(options?.cursor))

/** Streams the items of all pages, and reads each page in its own transaction. */
const allPages = <A, E>(reader: Effect.Effect<PageReader<A, E>, InvalidOption>, options: PageStart | undefined) =>
  Stream.unwrap(Effect.map(reader, (read) => {
    const nextPage = (cursor: string | undefined) => {
      // Only the first page counts as a new request, which an overloaded process may reject.
      const isRequest = cursor === options?.cursor
      const page = Effect.flatMap(CurrentTenant, (tenant) => transact(tenant, read(cursor), { isRequest }))
      return Effect.map(page, ({ cursor, items }) => [items, Option.fromUndefinedOr(cursor)] as const)
    }
    return Stream.paginate(options?.cursor, nextPage)
  }))

export const makeQueryMethods = (
  definition: Definition
): Pick<Erased.Members, "list" | "listAll" | "find" | "findAll" | "stateTx" | "statesTx"> => {
  const listReader = (options: unknown) =>
    Effect.map(
      checkListOptions(definition, options),
      (query) => (cursor: string | undefined) =>
        Effect.map(
          readPage(definition, "list", { ...query, cursor }, (query) => list(definition, query)),
          (page): Page<unknown> => query.states ? page : { ...page, items: page.items.map(({ tuid }) => tuid) }
        )
    )
  const indexReader = (index: unknown, options: FindOptions<boolean> | undefined) =>
    Effect.map(
      Effect.suspend(() => parseQuery(definition, index, options)),
      (query) => (cursor: string | undefined) =>
        readPage(definition, "find", query, (query) => readIndexPage(query, cursor))
    )
  const statesTx = Effect.fnUntraced(function*(tuids: unknown, operation: string) {
    if (!Array.isArray(tuids)) {
      const problem = `statesTx takes an array of tuids, not ${formatArgument(tuids)}`
      return yield* Effect.die(new InvalidTuid({ server: definition.name, problem }))
    }
    const stored = Result.all(Array.from(tuids, (tuid) => encodeTuid(definition, tuid)))
    const states = yield* readStates(definition, yield* Effect.orDie(Effect.fromResult(stored)), operation, "own")
    return yield* Effect.fromResult(Result.all(states))
  })
  return {
    list: (options) => onePage(listReader(options), options),
    listAll: (options) => allPages(listReader(options), options),
    find: (index: unknown, options) => onePage(indexReader(index, options), options),
    findAll: (index: unknown, options) => allPages(indexReader(index, options), options),
    stateTx: (tuid: unknown) => Effect.map(statesTx([tuid], "stateTx"), ([state]) => state),
    statesTx: (tuids: unknown) => statesTx(tuids, "statesTx")
  }
}
