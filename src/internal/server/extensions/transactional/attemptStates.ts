/**
 * The states that the `callTx` calls of one transaction attempt have loaded or written. A second call to a server finds
 * the result of the first here, without decoding it again. The states enter the process's state cache only when the
 * attempt commits, because it may still conflict or roll back.
 *
 * Owner: the transaction attempt.
 *
 * 1. All states that one attempt writes have the same version, so the version cannot show that one is outdated. An
 *    attempt therefore keeps only the latest state of each server, a rollback restores the previous one, and only the
 *    final one enters the cache.
 */
import { InvalidArgument } from "../../../../BackendError.ts"
import type { TenantRuntime } from "../../../store/tenant/service.ts"
import type { Attempt } from "../../../store/transaction/attempt/attempt.ts"
import { UndoLog } from "../../../store/transaction/attempt/undoLog.ts"
import { type CachedState, StateCache } from "../../core/instance/stateCache.ts"
import type { Definition } from "../../definition/model/model.ts"
import type { ServerKeys } from "../../storage/layout/layout.ts"

const ATTEMPT_STATES = Symbol.for("effect-dgen/server/attemptStates")

export class AttemptStates {
  /** The key prefixes of the servers for which a `callTx` has begun. `callTx.ts` limits their number. */
  readonly callees = new Set<string>()
  readonly #cache: StateCache
  readonly #states = new Map<string, CachedState>()
  readonly #undoLog: UndoLog
  /** The states of the attempt that precedes this one, if several transactions of the process commit as one. */
  readonly #earlier: AttemptStates | undefined

  private constructor(tx: Attempt) {
    this.#earlier = tx.earlier?.getLocal(ATTEMPT_STATES)
    this.#cache = StateCache.of(tx.keyspace as TenantRuntime)
    this.#undoLog = new UndoLog(tx)
    tx.beforeCommit.push(() => {
      // A `callTx` parks (pauses) the other fibers of the transaction until it has finished.
      if (tx.scheduler!.isParked) {
        tx.fail(new InvalidArgument({ message: "the transaction ended during a callTx. Join the fiber that runs it" }))
      }
      tx.onPreCommitted.push(() => this.#states.forEach((state) => this.#cache.set(state)))
    })
  }

  static of(tx: Attempt): AttemptStates {
    return tx.getOrCreateLocal(ATTEMPT_STATES, () => new AttemptStates(tx))
  }

  get(definition: Definition, keys: ServerKeys): CachedState | undefined {
    const state = this.written(keys.prefixString) ?? this.#cache.get(keys)
    return state?.definition === definition ? state : undefined
  }

  set(state: CachedState): void {
    this.#undoLog.set(this.#states, state.keys.prefixString, state)
  }

  /** Drops a state that a crashed handler may have changed in place, in a part that cannot be frozen. */
  evict(keys: ServerKeys): void {
    this.#states.delete(keys.prefixString)
    this.#earlier?.evict(keys)
    this.#cache.get(keys)?.drop()
  }

  /** Returns the latest state of this attempt, or of those that precede it in a shared commit. */
  written(serverPrefix: string): CachedState | undefined {
    return this.#states.get(serverPrefix) ?? this.#earlier?.written(serverPrefix)
  }
}
