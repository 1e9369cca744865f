/**
 * Finds the job types that exist in the store, for code that does not have their definitions. A _family_ is the types
 * `[family, name]` that the library creates for one feature, such as one type for each workflow or persisted queue.
 */
import * as Effect from "effect/Effect"
import type * as Tuple from "../../../Tuple.ts"
import { type Page, readAllPages } from "../../base/encoding/page.ts"
import * as Ranges from "../../base/encoding/tuple/ranges.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import { runTransaction } from "../../store/transaction/retries/retryLoop.ts"
import { JobType } from "../definition/layout.ts"

/** Maximum number of types that one transaction lists. */
const PAGE_TYPES = 50

/** Reads a page of the types that have keys. With `family`, only the types `[family, ...]`. */
export const readTypes = (
  tx: Attempt,
  { family, ...page }: { readonly limit: number; readonly cursor?: string | undefined; readonly family?: string }
): Effect.Effect<Page<Tuple.Element>> => {
  const range = family === undefined ? undefined : Ranges.nestedSubtree([family], JobType.prefix(tx.prefix, []))
  return Effect.map(
    JobType.children(tx, [], { ...page, range, readsAhead: true }),
    ({ cursor, items }) => ({ cursor, items: items.flatMap(({ key }) => key ?? []) })
  )
}

/** Reads a page of the names for which the type `[family, name]` has keys. It has a cursor only if more types follow. */
export const readTypeNames = Effect.fnUntraced(function*(
  tx: Attempt,
  family: string,
  limit: number,
  from?: string
): Effect.fn.Return<Page<Tuple.Element>> {
  const { cursor, items } = yield* readTypes(tx, { family, limit, cursor: from })
  const hasMore = cursor !== undefined && (yield* readTypes(tx, { family, limit: 1, cursor })).cursor !== undefined
  return {
    items: items.flatMap((type) => Array.isArray(type) && type.length === 2 ? [type[1]] : []),
    cursor: hasMore ? cursor : undefined
  }
})

/** Returns all types that have keys. */
export const listTypes = (tenant: TenantRuntime) =>
  readAllPages((cursor) => runTransaction(tenant, (tx) => readTypes(tx, { limit: PAGE_TYPES, cursor })))

/** Returns all names of a family, even those that this process has never used. A name can be a digest. */
export const listTypeNames = (tenant: TenantRuntime, family: string) =>
  readAllPages((cursor) => runTransaction(tenant, (tx) => readTypeNames(tx, family, PAGE_TYPES, cursor)))
