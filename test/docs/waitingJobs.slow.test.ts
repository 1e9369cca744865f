/** Checks the advice of docs/guides/jobs.md and docs/operations/monitoring.md for jobs that wait without having failed. */
import { assert } from "@effect/vitest"
import { Array, Clock, Cron, Effect, Layer, Logger, Metric, Schema } from "effect"
import { Admin, Jobs, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { it } from "vitest"
import { jumpTo } from "../support/virtualTime.ts"
import { listing, load, scenario } from "./scenario.ts"

const { transact } = Tenant

const texts = await load(
  "Texts, TextWorker, addText, use: (send, observe) => (sendText = send, onRun = observe)",
  `import { Console, Effect, Schema } from "effect"
  import { Jobs, Tenant } from "effect-dgen"
  let onRun`,
  listing("docs/guides/jobs.md", "const TextWorker")
    .replace("const sendText", "let sendText")
    .replace("function*(job) {", "$& onRun(job)")
)
const Texts: Jobs.JobType<{ readonly providerKey: string }> = texts.Texts

/** Returns the next time after `millis` at which the clocks in Berlin show `hour:minute`. */
const nextInBerlin = (millis: number, hour: number, minute: number) =>
  Cron.next(Cron.parseUnsafe(`${minute} ${hour} * * *`, "Europe/Berlin"), millis).getTime()

/** Adds a text at this time, and waits for its end. The provider's first `lostAnswers` answers are lost after a minute. */
const sendAt = Effect.fnUntraced(function*(hour: number, minute: number, lostAnswers = 0) {
  const runs: Array<Jobs.Job<{ readonly providerKey: string }>> = []
  const requests: Array<{ readonly key: string; readonly millis: number }> = []
  const logs: Array<unknown> = []
  const send = Effect.fnUntraced(function*(_to: string, key: string) {
    requests.push({ key, millis: yield* Clock.currentTimeMillis })
    if (requests.length <= lostAnswers) yield* Effect.delay(Effect.fail("no answer"), "1 minute")
  })
  texts.use(send, (job: (typeof runs)[number]) => runs.push(job))
  const addedMillis = nextInBerlin(yield* Clock.currentTimeMillis, hour, minute)
  yield* jumpTo(addedMillis)
  const Logs = Logger.layer([Logger.make(({ message }) => logs.push(message))])
  yield* Layer.build(Layer.provide(texts.TextWorker as Layer.Layer<never>, Logs))
  yield* texts.addText("a", "ada") as Effect.Effect<void>
  const { state } = yield* Texts.awaitEnd("a")
  return { state, runs, requests, logs, addedMillis, morningMillis: nextInBerlin(addedMillis, 8, 0) }
})

scenario("a text is sent at once during the day", function*() {
  const { addedMillis, requests, runs } = yield* sendAt(12, 34)
  assert.lengthOf(runs, 1)
  assert.closeTo(requests[0]!.millis, addedMillis, 1_000)
})

scenario("a text waits for the morning, without using an attempt or logging anything", function*() {
  const { logs, morningMillis, requests, runs, state } = yield* sendAt(7, 30)
  assert.deepStrictEqual([state, runs.map(({ attempt }) => attempt), logs], ["finished", [1, 1], []])
  assert.lengthOf(requests, 1)
  assert.closeTo(requests[0]!.millis, morningMillis, 1_000)
})

scenario("a text that its last attempt postpones gets a new idempotencyKey, and keeps the provider's key", function*() {
  const { morningMillis, requests, runs, state } = yield* sendAt(20, 58, 2)
  assert.deepStrictEqual([state, runs.map(({ attempt }) => attempt)], ["finished", [1, 2, 3, 1]])
  assert.closeTo(requests[2]!.millis, morningMillis, 1_000)
  assert.notStrictEqual(runs[3]!.idempotencyKey, runs[0]!.idempotencyKey)
  assert.deepStrictEqual(requests.map(({ key }) => key), Array.replicate(runs[0]!.data.providerKey, 3))
})

it("an async handler postpones its job as the row for moveToDelayed says", async () => {
  await using dgen = await DgenPromise.make(DgenTest.layer())
  const Type = Jobs.make("postponed", { data: Schema.Null, maxAttempts: 1 })
  const attempts: Array<number> = []
  await dgen.jobs(Type).work(async (job) => {
    if (attempts.push(job.attempt) === 1) await dgen.transact(Type.resubmitJob(job, { scheduledAt: Date.now() + 1 }))
  })
  await dgen.jobs(Type).add(1, null)
  assert.deepStrictEqual([(await dgen.jobs(Type).awaitEnd(1)).state, attempts], ["finished", [1, 1]])
})

/** Runs 3,000 jobs with these concurrency keys. Returns what the alerts have seen in 200 seconds, and when the jobs started. */
const runCampaigns = Effect.fnUntraced(function*(keys: ReadonlyArray<string>, limitPerKey?: number) {
  const Mails = Jobs.make("campaign", {
    data: Schema.Null,
    rateLimit: { limit: 14, window: "1 second" },
    rateLimitPerConcurrencyKey: limitPerKey === undefined ? undefined : { limit: limitPerKey, window: "1 second" }
  })
  for (const ids of Array.chunksOf(Array.range(1, 3_000), 1_000)) {
    yield* transact(Mails.addAll(ids.map((id) => ({ id, data: null, concurrencyKey: keys[id % keys.length] }))))
  }
  const starts: Array<number> = []
  const send = Effect.map(Clock.currentTimeMillis, (now) => void starts.push(now))
  yield* Layer.build(Mails.layerWorker(() => Effect.andThen(send, Effect.sleep("100 millis")), { concurrency: 20 }))
  let [problems, oldestAgeMillis] = [0, 0]
  for (let sample = 0; sample < 40; sample++) {
    yield* Effect.sleep("5100 millis")
    problems += (yield* Admin.tenants.problems()).items.length
    const gauge = (yield* Metric.snapshot).find(({ attributes, id }) =>
      id === "effect_dgen_jobs_oldest_age_millis" && attributes?.type === "campaign"
    )
    assert(gauge?.type === "Gauge")
    oldestAgeMillis = Math.max(oldestAgeMillis, Number(gauge.state.value))
  }
  return { problems, oldestAgeMillis, starts }
})

scenario("a campaign at its type's rateLimit starts in bursts, and raises the alerts", function*() {
  const { oldestAgeMillis, problems, starts } = yield* runCampaigns(["campaigns"])
  assert.isAbove(problems, 0)
  assert.isAbove(oldestAgeMillis, 60_000)
  assert.isBelow(starts[13]! - starts[0]!, 100)
})

scenario("a campaign at its concurrency key's slightly lower limit raises no alert", function*() {
  const { oldestAgeMillis, problems, starts } = yield* runCampaigns(["campaigns"], 13)
  assert.strictEqual(problems, 0)
  assert.isBelow(oldestAgeMillis, 60_000)
  assert.isAbove(starts.length, 2_400)
})

scenario("two campaigns with a concurrency key each raise the alert again", function*() {
  assert.isAbove((yield* runCampaigns(["spring", "summer"], 13)).problems, 0)
})
