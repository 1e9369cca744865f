/**
 * No message is lost or duplicated when server processes are repeatedly killed with SIGKILL, including in a locked
 * handler.
 */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Layer, Logger } from "effect"
import { SqliteBackend, Tenant, Transaction } from "effect-dgen"
import { type ChildProcess, fork } from "node:child_process"
import * as path from "node:path"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { check, Journal, makeObservations, send } from "../../system/soak/journal.ts"
import type { LockEvent } from "./journalChild.ts"

const KILLS = 16
const SENDERS = ["a", "b", "c"]
const MESSAGES = 60

/** One run of a locked handler. It ends when the handler returns or its process dies. */
interface Interval {
  readonly pid: number
  readonly id: string
  /** A time before the run's lock was acquired. */
  readonly lockedAfter: bigint
  readonly begin: bigint
  end: bigint | undefined
}

/** Returns functions that start and kill child processes, and the locked handler runs that the children report. */
const makeProcessPool = (filename: string) => {
  const sections: Array<Interval> = []
  const children = new Map<number, ChildProcess>()
  const start = (slot: number) => {
    const child = fork(path.join(import.meta.dirname, "journalChild.ts"), [filename, String(slot === 0 ? 1 : 7)])
    const pid = child.pid!
    children.set(slot, child)
    child.on("message", ({ begins, id, lockedAfterNanos, nanos }: LockEvent) => {
      const lockedAfter = BigInt(lockedAfterNanos)
      if (begins) sections.push({ pid, id, lockedAfter, begin: BigInt(nanos), end: undefined })
      else sections.findLast((section) => section.pid === pid && section.id === id)!.end = BigInt(nanos)
    })
  }
  const kill = (slot: number) =>
    Effect.callback<void>((resume) => {
      const child = children.get(slot)!
      child.once("close", () => {
        const now = process.hrtime.bigint()
        for (const section of sections) if (section.pid === child.pid) section.end ??= now
        resume(Effect.void)
      })
      child.kill("SIGKILL")
    })
  return { sections, start, kill }
}

/**
 * Returns the locked handler runs that started while an earlier run was active and neither lock can have expired. The
 * timeout counts from the transaction that acquires the lock, so a stalled process may start its handler after it.
 */
const overlaps = (sections: ReadonlyArray<Interval>) => {
  const sorted = sections.toSorted((a, b) => a.begin < b.begin ? -1 : 1)
  return sorted.filter((section, i) =>
    sorted.slice(0, i).some((before) =>
      (before.end ?? section.begin) > section.begin &&
      [before, section].every(({ lockedAfter }) => section.begin - lockedAfter < 2_000_000_000n)
    )
  )
}

describe("SqliteBackend under SIGKILL", () => {
  it.live(
    `${KILLS} process kills lose no message, duplicate none, and never let two locked handlers overlap`,
    () =>
      Effect.gen(function*() {
        const filename = path.join(temporaryFolder(), "kills.db")
        const { kill, sections, start } = makeProcessPool(filename)
        yield* Effect.addFinalizer(() => Effect.forEach([0, 1], kill, { discard: true }))
        const observed = makeObservations()
        return yield* Effect.gen(function*() {
          for (const slot of [0, 1]) start(slot)
          const sending = yield* Effect.forkChild(
            Effect.forEach(SENDERS, (sender) => send(observed, sender, MESSAGES), { concurrency: "unbounded" })
          )
          let killed = 0
          // Kills alternate between waiting for a running locked handler and waiting for new acknowledgements.
          for (; killed < KILLS && sending.pollUnsafe() === undefined; killed++) {
            const runningSection = () => sections.find((section) => section.end === undefined)
            const before = observed.acknowledged.size
            yield* untilTrue(() =>
              sending.pollUnsafe() !== undefined ||
              (killed % 2 === 0 ? runningSection() !== undefined : observed.acknowledged.size > before + 3)
            )
            const slot = killed % 2
            yield* kill(slot)
            start(slot)
          }
          yield* untilTrue(() => sending.pollUnsafe() !== undefined)
          const journal = yield* Journal.client()
          // A duplicate would be in the queue, or in a locked handler and requeued when the lock is broken.
          const progress = Effect.all([journal.state, journal.queueLength, journal.locked, journal.queueLength])
          yield* until(
            progress,
            ([state, before, locked, after]) =>
              (state?.entries.length ?? 0) >= SENDERS.length * MESSAGES && before + after === 0 && !locked
          )
          const applied = yield* Tenant.transact(Transaction.get(["applied"]))
          const result = {
            state: (yield* journal.state)!,
            applied: applied === undefined ? 0 : new DataView(applied.buffer).getInt32(0, true)
          }
          assert.deepStrictEqual(check(observed, result, true), [])
          assert.lengthOf(result.state.entries, SENDERS.length * MESSAGES)
          assert.deepStrictEqual(overlaps(sections), [])
          assert.isAtLeast(killed, 5)
          assert.isAtLeast(sections.length, SENDERS.length * MESSAGES / 5)
        }).pipe(
          Effect.provide(Tenant.layer(["journal"]).pipe(Layer.provideMerge(SqliteBackend.layer({ filename })))),
          Effect.provide(Logger.layer([]))
        )
      }).pipe(Effect.scoped),
    120_000
  )
})
