/** What commits and readers are told when PostgreSQL fails or is replaced during a call. The connection is simulated. */
import { assert, describe, it } from "@effect/vitest"
import type { BackendError } from "effect-dgen"
import { DurabilityWaits } from "../../../src/internal/backend/postgres/commits/durability.ts"
import { GroupCommitter } from "../../../src/internal/backend/postgres/commits/groupCommit.ts"
import { toReadWriteSet } from "../../../src/internal/backend/postgres/common/writeSet.ts"
import type { Pool } from "../../../src/internal/backend/postgres/connections/pool.ts"
import { SummaryCodec } from "../../../src/internal/backend/postgres/notifications/writeSummary.ts"
import { Status } from "../../../src/internal/backend/postgres/sql/commitSteps.ts"
import { IncarnationTracker } from "../../../src/internal/backend/postgres/timeline/incarnation.ts"
import { point, put } from "../../support/driver.ts"

/** Adds the result rows of a call, or throws its error. */
type Answer = (rows: Array<Array<string | null>>) => unknown

const committed = (previous: number, ...statuses: Array<number>): Answer => (rows) =>
  rows.push([`{${[previous + 1, previous, ...statuses]}}`, null, "f"])
const confirmed: Answer = (rows) => rows.push([null])
const fails = (error: unknown): Answer => () => Promise.reject(error)
const connectionLost = fails(new Error("Connection terminated"))
const diskFull = fails({ code: "53100", severity: "ERROR", message: "no space" })

/** A backend layer whose calls get `answers` in order. `events` lists the calls and the notifications. */
const connect = (...answers: Array<Answer>) => {
  const events: Array<string> = []
  const execute = async ([statement]: Array<{ text: string }>, rows = []) => {
    events.push(/CALL s\.(\w+)/.exec(statement!.text)![1]!)
    await answers.shift()!(rows)
    return rows
  }
  const pool = {
    use: (run: (connection: unknown) => unknown) => run({ execute }),
    execute: async () => events.push("notify others")
  } as unknown as Pool
  const incarnations = new IncarnationTracker({ readOnly: false, schema: "s" }, "store")
  const committer = new GroupCommitter({
    pool,
    schema: "s",
    storeId: "store",
    summaries: new SummaryCodec("store"),
    incarnations,
    versionCache: incarnations.versionCache,
    hasSubscribers: () => false,
    onCommit: () => events.push("notify here")
  })
  const durability = new DurabilityWaits("s", pool, incarnations)
  const outcome = (result: Promise<unknown>) =>
    result.then(() => "success", (error: Partial<BackendError.BackendError>) => error.reason?._tag ?? "failure")
  const update = (key: string) => {
    const request = { mutations: [put(key, "")], readConflicts: [point(key)], writeConflicts: [], watches: [] }
    const input = { incarnation: incarnations.current, rwSet: toReadWriteSet(request), readVersion: 1n }
    return outcome(
      new Promise((onSuccess, onFailure) => committer.submit({ ...input, isAwaited: false, onSuccess, onFailure }))
    )
  }
  return {
    events,
    failOver: () => void (incarnations.current = "next"),
    drain: () => committer.drain(),
    update: (...keys: Array<string>) => Promise.all(keys.map(update)),
    confirm: () => outcome(durability.confirm(incarnations.current, "", 1n))
  }
}

describe("a group of commits", () => {
  it("gives each request its own result, before the layer closes", async () => {
    const { drain, events, update } = connect(committed(1, Status.applied, Status.conflict, Status.tooOld))
    const results = update("a", "a", "b", "c")
    await drain()
    assert.deepStrictEqual(events, ["commit", "notify here"])
    assert.deepStrictEqual(await results, ["success", "Conflict", "Conflict", "TransactionTooOld"])
  })

  it("is not sent again after its connection is lost, and other processes are told to look for it", async () => {
    const { events, update } = connect(connectionLost)
    assert.deepStrictEqual(await update("a", "b"), ["CommitUnknown", "CommitUnknown"])
    assert.deepStrictEqual(events, ["commit", "notify others"])
  })

  it("is split after a rollback, so that only the request at fault fails", async () => {
    const { update } = connect(diskFull, diskFull, committed(1, Status.applied))
    assert.deepStrictEqual(await update("a", "b"), ["DiskFull", "success"])
  })

  it("succeeds if only its publication fails, and then notifies separately", async () => {
    const { drain, events, update } = connect(
      (rows) => rows.push([`{2,1,${Status.applied}}`, null, "t"]),
      connectionLost
    )
    assert.deepStrictEqual(await update("a"), ["success"])
    await drain()
    assert.deepStrictEqual(events, ["commit", "publish", "notify here", "notify others"])
  })

  it("is not sent after a failover, and later commits are", async () => {
    const { failOver, update } = connect(committed(1, Status.applied))
    const results = update("a", "b")
    failOver()
    assert.deepStrictEqual([await results, await update("c")], [["Unavailable", "Unavailable"], ["success"]])
  })

  it("has an unknown result if the old primary answers after a failover", async () => {
    const { failOver, update } = connect((rows): unknown => [failOver(), committed(1, Status.applied)(rows)])
    assert.deepStrictEqual(await update("a"), ["CommitUnknown"])
  })

  it("has an unknown result if its answer shows that the store has lost commits", async () => {
    const { update } = connect(committed(7, Status.applied), committed(3, Status.applied))
    assert.deepStrictEqual([await update("a"), await update("a")], [["success"], ["CommitUnknown"]])
  })
})

describe("a reader's wait for durability", () => {
  it("shares no call that was sent before it began", async () => {
    let late: Promise<string> | undefined
    const { confirm } = connect((rows): unknown => [late = confirm(), confirmed(rows)], connectionLost, confirmed)
    assert.deepStrictEqual(await Promise.all([confirm(), confirm()]), ["success", "success"])
    assert.strictEqual(await late, "failure")
    await new Promise((resolve) => setImmediate(resolve))
    assert.strictEqual(await confirm(), "success")
  })

  it.each(["before", "during"])("fails after a failover %s its call", async (moment) => {
    const { confirm, failOver } = connect((rows): unknown => [failOver(), confirmed(rows)])
    const result = confirm()
    if (moment === "before") failOver()
    assert.strictEqual(await result, "Unavailable")
  })
})
