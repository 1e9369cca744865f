/**
 * The in-memory store and its backends. Several backends on one store behave like several processes on one database.
 * They share the store's data and watches, and each has its own process id and in-process notifications.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import type { Backend } from "../../../Backend.ts"
import * as Bytes from "../../base/encoding/bytes.ts"
import { makeBackend } from "../embedded/backend.ts"
import { OptimisticStore } from "../embedded/optimisticStore.ts"
import { LocalNotifier } from "../shared/localNotifier.ts"
import { SortedMap } from "../shared/sortedMap.ts"
import { StoreTimeline } from "../shared/timeline.ts"

/** Creates a store that keeps its data in `rows`. Commits are applied and acknowledged immediately. */
export const makeStore = (rows = new SortedMap<Bytes.CompactValue>()): OptimisticStore => {
  const store: OptimisticStore = new OptimisticStore({
    base: {
      get: (key) => {
        const stored = rows.get(key)
        return stored === undefined ? undefined : Bytes.fromCompact(stored)
      },
      range: (begin, end, limit, direction) =>
        rows.range(begin, end, limit, direction).map((row) => [row[0], Bytes.fromCompact(row[1])])
    },
    version: 0,
    onPreCommit: () => {
      store.retainOldVersions()
      for (const { writeSet } of store.pending) {
        for (const { begin, end } of writeSet.clears) rows.deleteRange(begin, end)
        writeSet.writes.forEach((value, key) => {
          if (value === undefined) rows.delete(key)
          else rows.set(key, Bytes.toCompact(value))
        })
      }
      for (const commit of store.markApplied()) commit.done(undefined)
    }
  })
  return store
}

/** Creates a backend for `store` that stays open until the scope closes. */
export const make = (store: OptimisticStore): Effect.Effect<Backend["Service"], never, Scope.Scope> =>
  Effect.suspend(() =>
    makeBackend(store, { name: "memory", notifier: new LocalNotifier(), timeline: new StoreTimeline() })
  )
