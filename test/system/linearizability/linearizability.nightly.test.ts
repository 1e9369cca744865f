/**
 * Records calls, priority calls, transactions, state reads and subscriptions from real processes while hosts and guests are killed and suspended, and checks
 * that the history of every server is linearizable. A killed host restarts in a new version. `SEED` repeats the random choices of a run, but not its timing.
 */
import { assert, beforeEach, describe, it } from "@effect/vitest"
import { Effect, Fiber, Random } from "effect"
import { Backend, Tenant } from "effect-dgen"
import { randomUUID } from "node:crypto"
import * as path from "node:path"
import { onFoundationDb } from "../../backend/foundationdb/support.ts"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { backendOf } from "../../server/hosting/shared.ts"
import { seed } from "../../support/seed.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until, untilTrue } from "../../support/until.ts"
import { findViolations } from "./checker.ts"
import {
  clientOf,
  FIRST_VERSIONED,
  listOf,
  makeVersioned,
  type Role,
  SERVERS,
  STARTED_SERVERS,
  TENANT,
  type Version
} from "./lists.ts"
import { type Child, type History, makeHistory, type Recorded, runCaller, startChild } from "./recorder.ts"

beforeEach(() => skipUnless("signals"))

const HOSTS = 3
const CALLERS = 16
const REPLIES_BETWEEN_FAULTS = 250

/** A number is a suspension in milliseconds. The long one exceeds a host's lease, so other hosts take over. */
const FAULTS = ["kill", "kill", "kill", "killGuest", "killGuest", 3_000, 400, 400] as const

const { VersionedList } = makeVersioned(2)

const errorOf = ({ response }: Recorded) => response && "error" in response ? response.error : ""

/** The faults cause only errors that leave the operation indeterminate or unsent. An old process cannot read a new state. */
const hasUnexpectedError = (operation: Recorded) => {
  const [error, isVersioned] = [errorOf(operation), operation.server >= FIRST_VERSIONED]
  return !/^$|CallTimeout|Overloaded|BackendError/.test(error) && !(isVersioned && /QueueFull/.test(error)) &&
    !(isVersioned && operation.version === 1 && /it has version 2/.test(error))
}

const isHandledLocally = ({ response, sentBy }: Recorded) =>
  response !== undefined && "list" in response && response.handledBy === sentBy

/** Each of these kinds of operation must succeed often enough for the check to be meaningful. */
const KINDS: Record<string, (operation: Recorded) => boolean> = {
  "appends without an idempotency key": ({ idempotencyKey, value }) => value !== undefined && !idempotencyKey,
  "appends with an idempotency key": ({ idempotencyKey }) => idempotencyKey !== undefined,
  "resends": ({ isResend }) => isResend,
  "read-only calls": ({ route, value }) => route !== "state" && route !== "changes" && value === undefined,
  "subscriptions": ({ route }) => route === "changes",
  "calls handled by a guest": (operation) =>
    operation.role === "guest" && operation.route === "client" && isHandledLocally(operation),
  "calls that a guest left to a host": (operation) =>
    operation.role === "guest" && operation.route === "client" && !isHandledLocally(operation),
  "appends that set a timer": ({ server, value }) => server >= FIRST_VERSIONED && value !== undefined,
  "state reads": ({ route }) => route === "state",
  "priority calls": ({ route }) => route === "priority",
  "calls handled by the caller's process": (operation) => operation.route === "handle" && isHandledLocally(operation),
  "calls handled by another process": (operation) => operation.route === "client" && !isHandledLocally(operation),
  "transactions that follow another in a shared commit": ({ response }) =>
    response !== undefined && "list" in response && response.isShared === true,
  "operations on started servers": ({ server }) => server < STARTED_SERVERS
}
const MIN_REPLIES_PER_KIND = 20

const findRareKinds = ({ operations }: History): Array<string> =>
  Object.keys(KINDS).filter((kind) =>
    operations.filter((operation) => operation.reply !== undefined && KINDS[kind]!(operation)).length <
    MIN_REPLIES_PER_KIND
  )

/** Returns whether look-aheads have run enough appends, one of them with an idempotency key. Only a remote store has them. */
const coversLookAhead = ({ operations }: History): boolean => {
  const appends = operations.filter(({ response }) => response && "list" in response && response.wasLookedAhead)
  return appends.length >= MIN_REPLIES_PER_KIND && appends.some(({ idempotencyKey }) => idempotencyKey !== undefined)
}

const suspend = Effect.fnUntraced(function*(host: Child, millis: number) {
  yield* host.signal("SIGSTOP")
  yield* Effect.sleep(millis / 2)
  const read = { server: 0, route: "state", value: undefined, idempotencyKey: undefined, timeoutMillis: 0 } as const
  const [probe] = yield* Effect.all([host.send(read), Effect.sleep(millis / 2)], { concurrency: 2 })
  assert.isUndefined(probe.response, "a suspended host responded")
  yield* host.signal("SIGCONT")
})

const record = Effect.fnUntraced(function*(history: History, store: string, root: string) {
  const start = (role: Role, version: Version) => startChild(history, store, root, role, version)
  const client = yield* start("client", 1)
  const hosts = Array.from({ length: HOSTS }, () => start("host", 1))
  const children = [
    ...yield* Effect.all([...hosts, start("guest", 1), start("guest", 2)], { concurrency: HOSTS }),
    client
  ]
  const callers = yield* Effect.forEach(
    Array(CALLERS).keys(),
    (caller) => Effect.forkChild(Random.withSeed(runCaller(history, children), `${seed} ${caller}`))
  )
  const awaitProgress = Effect.suspend(() => {
    const target = history.replies + REPLIES_BETWEEN_FAULTS
    return untilTrue(() => history.replies >= target)
  })
  for (const fault of yield* Random.shuffle(FAULTS)) {
    yield* awaitProgress
    const index = fault === "killGuest"
      ? HOSTS + Math.floor(2 * (yield* Random.next))
      : Math.floor(HOSTS * (yield* Random.next))
    const child = children[index]!
    yield* untilTrue(child.hasPendingAppend)
    if (typeof fault === "number") {
      yield* suspend(child, fault)
    } else {
      children.splice(index, 1)
      assert.deepStrictEqual(yield* child.kill, [null, "SIGKILL"])
      children.splice(index, 0, yield* fault === "kill" ? start("host", 2) : start("guest", index === HOSTS ? 1 : 2))
    }
  }
  // On a slow store the queues are seldom empty, so a guest handles few calls. Look-aheads also depend on timing.
  const { isRemote } = yield* Backend.Backend
  const isCovered = () => findRareKinds(history).length === 0 && (!isRemote || coversLookAhead(history))
  yield* Effect.repeat(awaitProgress, { times: 10, until: isCovered })
  yield* Fiber.interruptAll(callers)
  for (let server = FIRST_VERSIONED; server < SERVERS; server++) {
    const { state } = yield* VersionedList.client({ tuid: [server] })
    const { list, ticked } = (yield* until(state, (it) => it!.ticked.length >= it!.list.length))!
    assert.deepStrictEqual(ticked.toSorted(), list.toSorted(), `the timers of server ${server}`)
  }
  assert.isFalse(children.some((child) => child.hasExited()), "a process crashed")
}, Effect.scoped)

const testLinearizability = (store: string) => {
  const root = `linearizability-${randomUUID()}`
  return Effect.gen(function*() {
    const history = makeHistory()
    yield* Random.withSeed(record(history, store, root), seed)
    const { operations } = history
    for (let server = 0; server < SERVERS; server++) {
      const final = listOf(yield* (yield* clientOf(server, VersionedList)).state)
      const rejected = operations.filter((it) =>
        /QueueFull|Overloaded/.test(errorOf(it)) && it.idempotencyKey === undefined
      )
      assert.isEmpty(rejected.filter(({ value }) => final.includes(value!)), "a rejected append was applied")
      const violations = findViolations(operations.filter((operation) => operation.server === server), final)
      assert.deepStrictEqual(violations.slice(0, 3), [], `${violations.length} violations on server ${server}`)
    }
    assert.deepStrictEqual(operations.filter(hasUnexpectedError).slice(0, 3).map(errorOf), [])
    for (const error of ["CallTimeout", "QueueFull"]) {
      assert.isTrue(operations.some((operation) => errorOf(operation).includes(error)), `no call failed with ${error}`)
    }
    assert.isTrue(
      operations.some(({ response, value }) => !response && value !== undefined),
      "every append got a response"
    )
    assert.deepStrictEqual(findRareKinds(history), [])
    if ((yield* Backend.Backend).isRemote) assert.isTrue(coversLookAhead(history), "look-aheads ran too few appends")
    console.log(`${history.replies} operations completed, and ${operations.length - history.replies} are indeterminate`)
  }).pipe(
    Effect.provide(Tenant.layer(TENANT)),
    Effect.ensuring(Effect.orDie(Tenant.remove(TENANT))),
    Effect.provide(backendOf(store, root))
  )
}

const define = (name: string, store: string) =>
  it.live(
    `histories on ${name} are linearizable while hosts are killed and suspended (seed ${seed})`,
    () => testLinearizability(store)
  )

describe("linearizability", () => {
  define("SQLite", path.join(temporaryFolder(), "lists.db"))
  describe("with a database server", () => {
    define("PostgreSQL", temporaryDatabase().url)
  })
  onFoundationDb("linearizability on FoundationDB", (_, file) => define("FoundationDB", `foundationdb:${file}`))
})
