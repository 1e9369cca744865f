/**
 * Exposes an `OptimisticStore` as the `Backend` service. The memory and SQLite backends share this code, because both
 * are _embedded_: they run their transactions in this process, without a database server.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { Backend } from "../../../Backend.ts"
import * as Directory from "../shared/directory.ts"
import type { OptimisticStore } from "./optimisticStore.ts"

/** Creates a backend for `store` that stays open until the scope closes. */
export const makeBackend = (
  store: OptimisticStore,
  { name, notifier, timeline }: Pick<Backend["Service"], "name" | "notifier" | "timeline">
): Effect.Effect<Backend["Service"], never, Scope.Scope> =>
  Effect.map(
    Effect.acquireRelease(Effect.sync(() => store.open()), (session) => Effect.sync(() => session.close())),
    (session) =>
      Backend.of({
        name,
        processId: globalThis.crypto.getRandomValues(new Uint8Array(16)),
        commitCanBeUnknown: false,
        isRemote: false,
        begin: session.begin,
        directory: Directory.make(session.begin),
        directoryVersion: store.directoryVersion,
        notifier,
        storeIdentity: store,
        timeline,
        advanceVersion: (version) => Effect.sync(() => store.advance(Number(version)))
      })
  )
