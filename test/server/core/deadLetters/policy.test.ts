/** The table of whose fault each failure is, and of what happens to its message. */
import { assert, it } from "@effect/vitest"
import { Cause } from "effect"
import { DgenServer } from "effect-dgen"
import { backendError } from "../../../../src/internal/backend/shared/errors.ts"
import {
  type FailedMessage,
  type Failure,
  judgeFailure,
  NO_THRESHOLDS,
  type Verdict
} from "../../../../src/internal/server/core/deadLetters/policy.ts"

const fields = { server: "Stock", tuid: "[1]", tag: "Take" }

const crash = (defect: unknown, hasStoreFailed = false): Failure => ({
  _tag: "Crash",
  cause: Cause.die(defect),
  hasStoreFailed
})

const transaction = (reason: Parameters<typeof backendError>[0], progress?: object): Failure => ({
  _tag: "Transaction",
  error: backendError(reason, "refused"),
  progress: { isHandlerSlow: false, isInStateTransfer: false, ...progress }
})

const queueFull = new DgenServer.QueueFull({ ...fields, length: 1, limit: 1 })

const FAILURES = {
  "a thrown error": crash(new Error("bug")),
  "a thrown error in an outage": crash(new Error("bug"), true),
  "a store's error": crash(backendError("Unavailable", "down")),
  "a store's error in an outage": crash(backendError("Unavailable", "down"), true),
  "a full queue": crash(queueFull),
  "a wrapped full queue": crash(new Error("wrapped", { cause: queueFull })),
  "refused data": crash(new DgenServer.TooManyTimers({ ...fields, limit: 1 })),
  "a side effect": crash(new DgenServer.ImpureHandler(fields)),
  "an outage": transaction("Unavailable"),
  "a conflict": transaction("Conflict"),
  "oversized writes": transaction("TransactionTooLarge"),
  "an oversized migration": transaction("TransactionTooLarge", { isInStateTransfer: true }),
  "a forbidden read": transaction("AccessedUnreadable"),
  "a slow store": transaction("TransactionTooOld"),
  "a slow handler": transaction("TransactionTooOld", { isHandlerSlow: true }),
  "a broken lock": { _tag: "LockLost" },
  "a lock that an outage broke": { _tag: "LockLost", hasStoreFailed: true }
} satisfies Record<string, Failure>

const NONE = Infinity

type Row = readonly [
  failure: keyof typeof FAILURES,
  place: FailedMessage["place"],
  threshold: number,
  attemptsBefore: number,
  fault: Verdict["fault"],
  fate: Verdict["fate"],
  attemptsAfter: number
]

const TABLE: ReadonlyArray<Row> = [
  ["a thrown error", "queue", 3, 1, "handler", "retry", 2],
  ["a thrown error", "queue", 3, 2, "handler", "deadLetter", 3],
  ["a thrown error", "queue", 3, 7, "handler", "deadLetter", 8],
  ["a thrown error", "queue", NONE, 99, "handler", "retry", 100],
  ["a thrown error", "inline", 2, 0, "handler", "retry", 1],
  ["a thrown error", "inline", 1, 0, "handler", "deadLetter", 1],
  ["a thrown error", "outOfBand", 3, 0, "handler", "drop", 1],
  ["a thrown error", "lock", 3, 1, "handler", "retry", 2],
  ["a thrown error", "lock", 3, 2, "handler", "deadLetter", 3],
  ["a thrown error", "lock", NONE, 0, "handler", "deadLetter", 1],
  ["a thrown error in an outage", "lock", NONE, 0, "handler", "deadLetter", 1],
  ["a store's error", "lock", 3, 0, "handler", "retry", 1],
  ["a store's error in an outage", "lock", 1, 0, "outside", "retry", 0],
  ["a full queue", "queue", 1, 0, "outside", "retry", 0],
  ["a full queue", "inline", 1, 0, "outside", "retry", 0],
  ["a full queue", "lock", NONE, 0, "outside", "retry", 0],
  ["a full queue", "outOfBand", 3, 0, "outside", "drop", 0],
  ["a wrapped full queue", "queue", 3, 7, "outside", "retry", 7],
  ["refused data", "queue", NONE, 0, "data", "deadLetter", 1],
  ["refused data", "inline", 3, 0, "data", "deadLetter", 1],
  ["refused data", "lock", 3, 0, "data", "deadLetter", 1],
  ["refused data", "outOfBand", 3, 0, "data", "drop", 1],
  ["a side effect", "queue", 3, 0, "impurity", "deadLetter", 1],
  ["a side effect", "queue", NONE, 0, "impurity", "awaitFix", 1],
  ["a side effect", "inline", NONE, 0, "impurity", "awaitFix", 1],
  ["a side effect", "lock", 3, 0, "impurity", "deadLetter", 1],
  ["a side effect", "lock", NONE, 0, "impurity", "awaitFix", 1],
  ["an outage", "queue", 1, 0, "outside", "retry", 0],
  ["a conflict", "inline", 1, 0, "outside", "retry", 0],
  ["oversized writes", "queue", NONE, 0, "data", "deadLetter", 1],
  ["oversized writes", "lock", 3, 0, "data", "deadLetter", 1],
  ["an oversized migration", "queue", 1, 0, "outside", "retry", 0],
  ["an oversized migration", "lock", NONE, 0, "outside", "retry", 0],
  ["a forbidden read", "queue", 3, 0, "handler", "retry", 1],
  ["a slow store", "queue", 1, 0, "outside", "retry", 0],
  ["a slow handler", "queue", 3, 0, "handler", "retry", 1],
  ["a slow handler", "lock", NONE, 0, "handler", "deadLetter", 1],
  ["a slow handler", "inline", 1, 0, "outside", "retry", 0],
  ["a broken lock", "lock", 3, 2, "handler", "deadLetter", 3],
  ["a broken lock", "lock", NONE, 99, "handler", "retry", 100],
  ["a lock that an outage broke", "lock", 1, 0, "outside", "retry", 0]
]

it.each(TABLE)(
  "%s (place %s, threshold %d, %d earlier attempts) has the fault %s and the fate %s",
  (failure, place, deadLetterThreshold, attempts, ...expected) => {
    const verdict = judgeFailure(
      { deadLetterThreshold, maxCallCrashes: Infinity },
      { place, attempts },
      FAILURES[failure]
    )
    assert.deepStrictEqual([verdict.fault, verdict.fate, verdict.attempts], expected)
  }
)

type HostRow = readonly [
  failure: keyof typeof FAILURES,
  isInCallHandler: boolean,
  crashesBefore: number,
  fate: Verdict["fate"],
  crashesAfter: number
]

const HOST_TABLE: ReadonlyArray<HostRow> = [
  ["a thrown error", true, 3, "retry", 4],
  ["a thrown error", true, 4, "deadLetter", 5],
  ["a thrown error", false, 4, "retry", 4],
  ["a slow handler", true, 4, "deadLetter", 5],
  ["a slow store", true, 4, "retry", 4],
  ["an outage", true, 4, "retry", 4],
  ["a full queue", true, 4, "retry", 4],
  ["a side effect", true, 4, "awaitFix", 4],
  ["refused data", true, 0, "deadLetter", 0]
]

it.each(HOST_TABLE)(
  "on a host without a threshold, %s (in a call's handler: %s, %d earlier crashes) has the fate %s",
  (failure, isInCallHandler, crashes, ...expected) => {
    const message = { place: "queue", attempts: 99, crashes, isInCallHandler } as const
    const verdict = judgeFailure({ deadLetterThreshold: NONE, maxCallCrashes: 5 }, message, FAILURES[failure])
    assert.deepStrictEqual([verdict.fate, verdict.crashes], expected)
    assert.strictEqual(verdict.isCountedCrash, verdict.crashes > crashes)
  }
)

it("the crash of a call is not counted if the server has no limit on such crashes", () => {
  const message = { place: "queue", attempts: 0, isInCallHandler: true } as const
  assert.isFalse(judgeFailure(NO_THRESHOLDS, message, FAILURES["a thrown error"]).isCountedCrash)
})
