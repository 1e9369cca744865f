/**
 * The states that `callTx` has loaded or written, so that a later call neither reads nor decodes them again.
 *
 * Owner: a transaction attempt owns its `AttemptStates`. The tenant layer owns the shared cache.
 *
 * 1. A state is used only if the header has its version.
 * 2. All states that one attempt writes have the same version. An attempt therefore keeps only the latest state of each
 *    server, a rollback restores the previous one, and only the final one enters the shared cache.
 * 3. The states of the shared cache count in the process's budget (`base/runtime/cacheBudget.ts`).
 */
import * as Effect from "effect/Effect"
import * as Scope from "effect/Scope"
import { InvalidArgument } from "../../../BackendError.ts"
import { sharedWeakMap } from "../../base/runtime/acrossCopies.ts"
import type { TenantRuntime } from "../../store/tenant/service.ts"
import type { Attempt, Keyspace } from "../../store/transaction/attempt.ts"
import { UndoLog } from "../../store/transaction/undoLog.ts"
import type { Definition } from "../definition/model.ts"
import { ENTRY_BYTES, StateEntry } from "../dispatch/stateEntry.ts"
import type { ServerKeys } from "../storage/layout.ts"
import type { ServerRecord } from "../storage/state.ts"

export interface CachedState {
  /** The definition whose schema decoded the state. */
  readonly definition: Definition
  readonly keys: ServerKeys
  readonly saved: ServerRecord
  /** Whether a state that was cached before turned out to be out of date. */
  readonly isContended: boolean
}

const sharedCaches = sharedWeakMap<Keyspace["services"], SharedCache>("callTxCaches")

class SharedCache {
  readonly #states = new Map<string, { readonly state: CachedState; readonly entry: StateEntry<string> }>()
  #isClosed = false

  static of({ scope, services }: TenantRuntime): SharedCache {
    if (sharedCaches.has(services)) return sharedCaches.get(services)!
    const cache = new SharedCache()
    sharedCaches.set(services, cache)
    Effect.runFork(Scope.addFinalizer(scope, Effect.sync(() => cache.#close())))
    return cache
  }

  get(id: string): CachedState | undefined {
    return this.#states.get(id)?.state
  }

  set(state: CachedState): void {
    if (this.#isClosed) return
    const id = state.keys.prefixString
    const entry = this.#states.get(id)?.entry ?? new StateEntry(id, this.delete)
    this.#states.set(id, { state, entry })
    state.keys.trim()
    entry.useState(state.saved, ENTRY_BYTES)
  }

  readonly delete = (id: string): void => {
    this.#states.get(id)?.entry.remove()
    this.#states.delete(id)
  }

  #close(): void {
    this.#isClosed = true
    for (const id of this.#states.keys()) this.delete(id)
  }
}

const ATTEMPT_STATES = Symbol.for("effect-dgen/server/attemptStates")

export class AttemptStates {
  /** The key prefixes of the servers for which a `callTx` has begun. */
  readonly callees = new Set<string>()
  readonly #shared: SharedCache
  readonly #states = new Map<string, CachedState>()
  readonly #undoLog: UndoLog
  /** The states of the attempt that precedes this one in a shared commit. */
  readonly #earlier: AttemptStates | undefined

  private constructor(tx: Attempt) {
    this.#earlier = tx.earlier?.getLocal(ATTEMPT_STATES)
    this.#shared = SharedCache.of(tx.keyspace as TenantRuntime)
    this.#undoLog = new UndoLog(tx)
    tx.beforeCommit.push(() => {
      if (tx.scheduler!.isPaused) {
        tx.fail(new InvalidArgument({ message: "the transaction ended during a callTx. Join the fiber that runs it" }))
      }
      tx.onPreCommitted.push(() => this.#states.forEach((state) => this.#shared.set(state)))
    })
  }

  static of(tx: Attempt): AttemptStates {
    const existing = tx.getLocal<AttemptStates>(ATTEMPT_STATES)
    if (existing !== undefined) return existing
    const states = new AttemptStates(tx)
    tx.setLocal(ATTEMPT_STATES, states)
    return states
  }

  get(definition: Definition, { prefixString: id }: ServerKeys): CachedState | undefined {
    const state = this.written(id) ?? this.#shared.get(id)
    return state?.definition === definition ? state : undefined
  }

  set(state: CachedState): void {
    this.#undoLog.set(this.#states, state.keys.prefixString, state)
  }

  /** Drops a state that a crashed handler may have changed in place. */
  evict(keys: ServerKeys): void {
    const id = keys.prefixString
    this.#states.delete(id)
    this.#earlier?.evict(keys)
    this.#shared.delete(id)
  }

  /** Returns the latest state of this attempt, or of those that precede it in a shared commit. */
  written(id: string): CachedState | undefined {
    return this.#states.get(id) ?? this.#earlier?.written(id)
  }
}
