/**
 * The states that `callTx` has loaded or written, so that a later call neither reads nor decodes them again.
 *
 * Owner: a transaction attempt owns its `AttemptStates`. The tenant layer owns the shared cache.
 *
 * 1. A state is used only if the header has its version (rule R17).
 * 2. All states that one attempt writes have the same version. An attempt therefore keeps only the latest state of each
 *    server, a rollback restores the previous one, and only the final one enters the shared cache.
 * 3. The shared cache holds at most `MAX_CACHED_STATES`, and drops the least recently used half when it is full.
 */
import { memoize } from "effect/Function"
import { InvalidArgument } from "../../../BackendError.ts"
import type { Attempt, Keyspace } from "../../transaction/attempt.ts"
import type { Definition } from "../definition/model.ts"
import type { SavedState } from "../dispatch/instance.ts"
import type { ServerKeys } from "../storage/layout.ts"

/** The same as a host's default `maxResident`. */
const MAX_CACHED_STATES = 10_000

export interface CachedState {
  /** The definition whose schema decoded the state. */
  readonly definition: Definition
  readonly keys: ServerKeys
  readonly saved: SavedState
  /** Whether a state that was cached before turned out to be out of date. */
  readonly isContended: boolean
}

const getSharedCache = memoize((_services: Keyspace["services"]) => ({
  recent: new Map<string, CachedState>(),
  older: new Map<string, CachedState>()
}))

const ATTEMPT_STATES = Symbol("effect-dgen/server/attemptStates")

export class AttemptStates {
  readonly #shared: ReturnType<typeof getSharedCache>
  readonly #states = new Map<string, CachedState>()
  readonly #undoLog: Array<readonly [id: string, previous: CachedState | undefined]> = []
  readonly #callCounts = new Map<string, number>()

  readonly #earlier: AttemptStates | undefined

  private constructor(tx: Attempt) {
    this.#earlier = tx.earlier?.getLocal(ATTEMPT_STATES)
    this.#shared = getSharedCache(tx.keyspace.services)
    tx.addSavepointParticipant(() => {
      const { length } = this.#undoLog
      return () => {
        for (const [id, previous] of this.#undoLog.splice(length).reverse()) {
          if (previous === undefined) this.#states.delete(id)
          else this.#states.set(id, previous)
        }
      }
    })
    tx.beforeCommit.push(() => {
      if (tx.scheduler!.isPaused) {
        tx.fail(new InvalidArgument({ message: "the transaction ended during a callTx. Join the fiber that runs it" }))
      }
      tx.onPreCommitted.push(() => this.#states.forEach((state) => this.#share(state)))
    })
  }

  static of(tx: Attempt): AttemptStates {
    let states = tx.getLocal<AttemptStates>(ATTEMPT_STATES)
    if (states === undefined) tx.setLocal(ATTEMPT_STATES, states = new AttemptStates(tx))
    return states
  }

  get(definition: Definition, { prefixString: id }: ServerKeys): CachedState | undefined {
    const state = this.#written(id) ?? this.#shared.recent.get(id) ?? this.#shared.older.get(id)
    return state?.definition === definition ? state : undefined
  }

  set(state: CachedState): void {
    const id = state.keys.prefixString
    this.#undoLog.push([id, this.#states.get(id)])
    this.#states.set(id, state)
  }

  /** Drops a state that a crashed handler may have changed in place. */
  evict(keys: ServerKeys): void {
    const id = keys.prefixString
    this.#states.delete(id)
    this.#earlier?.evict(keys)
    this.#shared.recent.delete(id)
    this.#shared.older.delete(id)
  }

  /** Returns the number of earlier calls to a server in this attempt, including those that were undone. */
  nextCallNumber({ prefixString: id }: ServerKeys): number {
    const count = this.#callCounts.get(id) ?? 0
    this.#callCounts.set(id, count + 1)
    return count
  }

  /** Returns the latest state of this attempt, or of those that precede it in a shared commit. */
  #written(id: string): CachedState | undefined {
    return this.#states.get(id) ?? (this.#earlier && this.#earlier.#written(id))
  }

  #share(state: CachedState): void {
    const shared = this.#shared
    if (shared.recent.set(state.keys.prefixString, state).size < MAX_CACHED_STATES / 2) return
    shared.older = shared.recent
    shared.recent = new Map()
  }
}
