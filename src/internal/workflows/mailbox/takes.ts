/**
 * Counts the values that a workflow's function has taken from each mailbox. A take awaits the deferred with the next number,
 * and counts only once it has that value, so a take that is interrupted consumes nothing.
 *
 * Owner: the run.
 *
 * 1. A replay receives the same events in the same order, and so counts alike. It never reads a stored count.
 * 2. The stored counts serve the tools, and an execution that is terminated without a replay. A count is staged after the
 *    marks of its takes, so it never includes a value that a replay would not take.
 */
import * as Effect from "effect/Effect"
import { getOrCreate } from "../../base/collections/getOrCreate.ts"
import { toValueName } from "../../executions/reservedDeferreds.ts"
import type { Attempt } from "../../store/transaction/attempt/attempt.ts"
import type { AnyMailbox } from "../definition/mailboxTypes.ts"
import type { Run } from "../run/runState.ts"
import type { Leftover } from "../storage/layout.ts"
import * as Stored from "../storage/mailboxes.ts"

export class Takes {
  /** By name, the definitions with which the function has taken or closed. */
  readonly definitions = new Map<string, AnyMailbox>()
  readonly #run: Run
  readonly #counts = new Map<string, number>()
  /** The mailboxes whose counts have changed since they were staged. */
  readonly #changed = new Set<string>()

  constructor(run: Run) {
    this.#run = run
  }

  count(mailbox: string): number {
    return this.#counts.get(mailbox) ?? 0
  }

  /** Waits for the next value, consumes it, and returns its number. */
  next(mailbox: string): Effect.Effect<number> {
    const run = this.#run
    return Effect.suspend(() => {
      const number = this.count(mailbox) + 1
      return Effect.flatMap(run.awaitDeferred({ run }, toValueName(mailbox, number)), () => {
        // The event resumes all fibers that wait, and only the first one gets the value.
        if (this.count(mailbox) >= number) return this.next(mailbox)
        this.consume(mailbox, number)
        return Effect.succeed(number)
      })
    })
  }

  /** Counts all values up to `number` as taken. */
  consume(mailbox: string, number: number): void {
    this.#counts.set(mailbox, number)
    this.#changed.add(mailbox)
  }

  /** Returns the stored exits of the values that the run has read from the store, and that are not taken. */
  listWaiting(mailbox: string): ReadonlyArray<unknown> {
    const exits: Array<unknown> = []
    for (let number = this.count(mailbox) + 1;; number++) {
      const entry = this.#run.history.get(Stored.valueOf(mailbox, number))
      if (entry === undefined) return exits
      exits.push(entry.value)
    }
  }

  stageCounts(): void {
    const { address, history } = this.#run
    for (const mailbox of this.#changed) {
      const count = this.count(mailbox)
      history.stageUpdate((tx) => Effect.sync(() => Stored.writeTaken(tx, address, mailbox, count)))
    }
    this.#changed.clear()
  }
}

/** Only a run that uses a mailbox has an entry. */
const takesByRun = new WeakMap<Run, Takes>()

export const takesOf = (run: Run): Takes => getOrCreate(takesByRun, run, () => new Takes(run))

export const stageTakenCounts = (run: Run): void => takesByRun.get(run)?.stageCounts()

/** Returns the items for the values that a run leaves when it ends its execution. The read conflicts with a send. */
export const readUntaken = (tx: Attempt, run: Run): Effect.Effect<ReadonlyArray<Leftover>> =>
  Stored.readUntaken(
    tx,
    run.address,
    (mailbox) =>
      run.root === undefined ? Stored.readTaken(tx, run.address, mailbox) : Effect.succeed(takesOf(run).count(mailbox))
  )
