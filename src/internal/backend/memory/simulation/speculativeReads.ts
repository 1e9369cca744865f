/**
 * Speculative reads on the simulated store, with the behaviour of the networked drivers: an assumed read returns at
 * once, and the transaction's next request validates all assumptions against its snapshot.
 *
 * A _speculative read_ is one whose result the library predicts, to save a round trip. The in-memory store has no use
 * for that, but without it a simulation would never run the library's code for a wrong prediction.
 *
 * Owner: one driver transaction.
 */
import * as Effect from "effect/Effect"
import type { DriverTransaction, KeyRange, SpeculativeReads } from "../../../../Backend.ts"
import type { BackendError } from "../../../../BackendError.ts"
import * as Bytes from "../../../base/encoding/bytes.ts"
import {
  findSpeculativeRead,
  isAssumedEmpty,
  speculationConflictError,
  type SpeculativeRead
} from "../../shared/speculation.ts"
import { sameValue } from "../../shared/values.ts"

export class SimulatedSpeculation implements SpeculativeReads {
  readonly #driver: DriverTransaction
  readonly #reads = new Map<string, SpeculativeRead>()
  #hasStarted = false

  constructor(driver: DriverTransaction) {
    this.#driver = driver
  }

  assume(range: KeyRange, value: Uint8Array | undefined): boolean {
    if (this.#hasStarted || this.find(range.begin) !== undefined) return false
    this.#reads.set(Bytes.toLatin1(range.begin), { range, value })
    return true
  }

  find(key: Uint8Array): SpeculativeRead | undefined {
    return findSpeculativeRead(this.#reads, key)
  }

  isAssumedEmpty(range: KeyRange): boolean {
    return isAssumedEmpty(this.#reads, range)
  }

  /** A networked driver has its read version before it sends a commit, so writes that overtake the commit conflict with it. */
  withSnapshot<A>(commit: Effect.Effect<A, BackendError>): Effect.Effect<A, BackendError> {
    const hasOnlyAssumed = !this.#hasStarted && this.#reads.size > 0
    return hasOnlyAssumed ? Effect.andThen(this.#driver.readVersion, commit) : commit
  }

  /** Precedes each request. Fails with `Conflict` if an assumption does not hold in the snapshot. */
  validate(): Effect.Effect<void, BackendError> {
    this.#hasStarted = true
    return Effect.forEach(this.#reads.values(), (read) => this.#check(read), { discard: true })
  }

  #check({ range, value }: SpeculativeRead): Effect.Effect<void, BackendError> {
    return Effect.flatMap(this.#driver.getRange(range.begin, range.end, { limit: 1, reverse: false }), ([row]) => {
      const isValid = sameValue(row?.value, value)
      return isValid ? Effect.void : Effect.fail(speculationConflictError())
    })
  }
}
