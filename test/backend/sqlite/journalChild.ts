/**
 * Runs the journal server on a SQLite file until it is killed. Usage: `node journalChild.ts <filename> <consumeK>`.
 *
 * It reports the start and end of each locked handler to its parent, using the monotonic clock that all processes
 * share.
 */
import { Effect, Logger } from "effect"
import * as SqliteBackend from "../../../src/SqliteBackend.ts"
import { makeObservations, serve } from "../../system/soak/journal.ts"

/** The start or end of a locked handler, as sent to the parent. */
export interface LockEvent {
  readonly id: string
  readonly begins: boolean
  readonly nanos: string
  /** A time before this handler's lock was acquired: the start of the process's previous handler, or of its server. */
  readonly lockedAfterNanos: string
}

class ReportingSet extends Set<string> {
  #previousBegin = process.hrtime.bigint()

  override add(id: string): this {
    this.#report(id, true)
    return super.add(id)
  }

  override delete(id: string): boolean {
    this.#report(id, false)
    return super.delete(id)
  }

  #report(id: string, begins: boolean): void {
    const now = process.hrtime.bigint()
    const event: LockEvent = { id, begins, nanos: String(now), lockedAfterNanos: String(this.#previousBegin) }
    if (begins) this.#previousBegin = now
    process.send!(event)
  }
}

const [filename, consumeK] = process.argv.slice(2)
if (process.argv[1]?.endsWith("journalChild.ts")) {
  await Effect.runPromise(
    serve(
      { ...makeObservations(), inLockedHandler: new ReportingSet() },
      { consumeK: Number(consumeK), lockTimeout: "2 seconds" }
    ).pipe(
      Effect.provide(SqliteBackend.layer({ filename: filename! })),
      Effect.provide(Logger.layer([])),
      Effect.scoped
    )
  )
}
