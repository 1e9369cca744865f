/** Operations of several transactions outlast their requests, and report their progress. */
import { assert } from "@effect/vitest"
import { Array as Arr, Effect, Fiber, Logger, Queue, Schema, Stream } from "effect"
import { Admin, Dashboard, Jobs, Tenant } from "effect-dgen"
import { HttpEffect, HttpRouter } from "effect/http"
import { OPERATIONS } from "../../../src/internal/tools/admin/all/operations.ts"
import { runMutation } from "../../../src/internal/tools/admin/audit/auditedMutation.ts"
import * as Input from "../../../src/internal/tools/admin/operation/input.ts"
import type { Mutation } from "../../../src/internal/tools/admin/operation/operation.ts"
import { controlledProcess } from "../../support/commits.ts"
import { CASES, type Fields, seed } from "../admin/auditCases.ts"
import { MUTATION_HEADERS, test, until } from "./support.ts"

const { transact } = Tenant

const BULK = (OPERATIONS as ReadonlyArray<any>).filter(({ kind, ownsTransactions }) =>
  kind === "mutation" && ownsTransactions
) as ReadonlyArray<Mutation<keyof typeof CASES>>

const latestRecord = Effect.map(transact(Admin.audit.list({ limit: 1 })), ({ items }) => items[0])

/** Serves the dashboard in a process whose commits the test controls. Interrupting `post` closes its request. */
const mount = Effect.gen(function*() {
  const other = yield* controlledProcess
  const routes = Dashboard.layer({ authorize: () => Effect.succeed(true), identify: () => Effect.succeed("ada") })
  const app = yield* other.run(HttpRouter.toHttpEffect(routes))
  const handle = HttpEffect.toWebHandlerWith<never, any>(yield* Effect.context<never>())(app) as typeof fetch
  const post = (body: object, signal?: AbortSignal) =>
    Effect.promise((interrupt) =>
      handle(
        new Request("http://shop.example/dgen/api/mutate", {
          method: "POST",
          headers: MUTATION_HEADERS,
          body: JSON.stringify(body),
          signal: signal ?? interrupt
        })
      )
    )
  return { ...other, post }
})

/** Waits for a dead letter, a dead durable action and a failed execution. */
const seedWork = Effect.andThen(
  seed,
  Effect.forEach(
    [CASES["deadLetters.remove"], CASES["durableActions.remove"], CASES["workflows.retry"]],
    (request) => request as Exclude<typeof request, Fields>
  )
)

for (const { name } of BULK.filter(({ hasNoEndpoint }) => !hasNoEndpoint)) {
  test(
    `${name} runs to its end although its request is closed`,
    Effect.gen(function*() {
      yield* seedWork
      const { hold, post } = yield* mount
      const held = yield* hold(name)
      const disconnect = new AbortController()
      const response = yield* Effect.forkChild(post({ ...CASES[name], operation: name }, disconnect.signal))
      yield* held.reached
      disconnect.abort()
      yield* Effect.andThen(held.release, Fiber.join(response))
      const record = yield* until(latestRecord, (row) => row?.endedAt !== undefined)
      assert.deepInclude(record, { operation: name, outcome: "succeeded" })
    })
  )
}

/** Requests that have work to do, where those of the audit's tests have none. */
const WITH_WORK: Partial<Record<keyof typeof CASES, Fields>> = {
  "servers.purge": { definition: "Cart", prefix: "ada" }
}

const leaveUnsettled = Effect.gen(function*() {
  const giveUp = CASES["workflows.giveUp"]
  const { id } = yield* giveUp as Exclude<typeof giveUp, Fields>
  yield* transact(Admin.workflows.giveUp("Sale", id!))
  yield* until(transact(Admin.workflows.unsettled()), ({ items }) => items.length > 0)
})

// A kill has at most two commits.
for (const mutation of BULK.filter(({ name }) => name !== "servers.kill")) {
  test(
    `${mutation.name} reports its progress`,
    Effect.gen(function*() {
      yield* seedWork
      if (mutation.name === "workflows.settleAll") yield* leaveUnsettled
      const input = yield* Input.decodeNamed(mutation, WITH_WORK[mutation.name] ?? CASES[mutation.name] as Fields)
      const texts: Array<string> = []
      yield* runMutation(mutation, input, { tool: "cli" }, (text) => texts.push(text))
      assert.isNotEmpty(texts)
      for (const text of texts) assert.match(text, /^[A-Z].* \d+ [a-z]/)
    })
  )
}

const Mails = Jobs.make("mails", { data: Schema.Null })

/** Starts to remove 300 jobs, and holds the commit of the last one. Returns the text of the response as it arrives. */
const removeHalfway = Effect.gen(function*() {
  const ids = [...Arr.makeBy(299, (n) => `early-${n}`), "last-job"]
  yield* transact(Effect.forEach(ids, (id) => Mails.add(id, null)))
  const dashboard = yield* mount
  const held = yield* dashboard.hold("last-job")
  const disconnect = new AbortController()
  const response = yield* dashboard.post({ operation: "jobs.removeAll", type: "mails" }, disconnect.signal)
  let text = ""
  const body = Stream.fromReadableStream({ evaluate: () => response.body!, onError: String })
  const reader = yield* Effect.forkChild(
    Stream.runForEach(Stream.decodeText(body), (part) => Effect.sync(() => text += part))
  )
  yield* held.reached
  yield* until(Effect.sync(() => text), (received) => /"Removed [1-9]\d* jobs of type .*\."\n/.test(received))
  return { ...dashboard, held, disconnect, result: Effect.map(Fiber.join(reader), () => JSON.parse(text)) }
})

test(
  "a slow mutation sends its progress before its result, in one JSON document",
  Effect.gen(function*() {
    const { held, result } = yield* removeHalfway
    yield* held.release
    assert.deepInclude(yield* result, { status: 200, message: `Removed 300 jobs of type "mails".` })
  })
)

test(
  "a failure after the first progress ends the response with its status, and the audit trail keeps the count",
  Effect.gen(function*() {
    const { fail, held, result } = yield* removeHalfway
    // The held transaction conflicts with this one, and its retry fails.
    yield* transact(Mails.resubmit("last-job", { scheduledAt: new Date("2100-01-01") }))
    yield* Effect.andThen(fail("DiskFull", "last-job"), held.release)
    assert.deepInclude(yield* result, { status: 503 })
    const { pending } = yield* transact(Mails.counts)
    assert.deepInclude(yield* latestRecord, { outcome: "failed", error: "BackendError", result: 300 - pending })
  })
)

test(
  "a failure after the request was closed is logged",
  Effect.gen(function*() {
    const lines = yield* Queue.unbounded<string>()
    const logger = Logger.make(({ message }) => Queue.offerUnsafe(lines, String(message)))
    const { disconnect, fail, held, result } = yield* Effect.provide(removeHalfway, Logger.layer([logger]))
    disconnect.abort()
    yield* Effect.exit(result)
    yield* transact(Mails.resubmit("last-job", { scheduledAt: new Date("2100-01-01") }))
    yield* Effect.andThen(fail("DiskFull", "last-job"), held.release)
    assert.include(yield* Queue.take(lines), "a change through the dashboard has not finished")
  })
)
