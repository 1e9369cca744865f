/**
 * The backend of a cluster: what a layer holds, and what it shares with the others of this process.
 *
 * 1. A layer has a connection of its own, with its own settings, that is closed with its scope.
 * 2. Wake-ups are shared by all layers of a cluster, whichever file led to it: a commit through one wakes who waits in
 *    another.
 */
import * as Effect from "effect/Effect"
import type * as Scope from "effect/Scope"
import { Backend } from "../../../Backend.ts"
import type { BackendError } from "../../../BackendError.ts"
import { LocalNotifier } from "../shared/localNotifier.ts"
import * as Directory from "./directory.ts"
import { type FdbModule, load } from "./fdbModule.ts"
import { connect, type FoundationDbSettings } from "./session.ts"
import { begin } from "./transaction.ts"

/** The wake-ups of this process by the names of clusters (2). */
const localNotifiers = new Map<string, { readonly signals: LocalNotifier; layers: number }>()

const acquireLocalNotifier = (cluster: string): Effect.Effect<LocalNotifier, never, Scope.Scope> =>
  Effect.map(
    Effect.acquireRelease(
      Effect.sync(() => {
        const entry = localNotifiers.get(cluster) ?? { signals: new LocalNotifier(), layers: 0 }
        entry.layers++
        localNotifiers.set(cluster, entry)
        return entry
      }),
      (entry) => Effect.sync(() => --entry.layers === 0 && localNotifiers.delete(cluster))
    ),
    (entry) => entry.signals
  )

/** Loads the package, connects, and gives the backend until the scope ends. */
export const make = (
  settings: FoundationDbSettings,
  importModule: () => Promise<FdbModule>
): Effect.Effect<Backend["Service"], BackendError, Scope.Scope> =>
  Effect.gen(function*() {
    const fdb = yield* load(importModule)
    const { cluster, session } = yield* Effect.acquireRelease(
      connect(fdb, settings),
      (connected) => connected.session.close,
      { interruptible: true }
    )
    return Backend.of({
      name: "foundationdb",
      processId: globalThis.crypto.getRandomValues(new Uint8Array(16)),
      commitCanBeUnknown: true,
      begin: begin(session),
      directory: Directory.make(session),
      notifier: yield* acquireLocalNotifier(cluster)
    })
  })
