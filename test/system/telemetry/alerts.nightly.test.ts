/** Runs the alert rules of the package in Prometheus, against this process and against made-up series. */
import { NodeHttpServer } from "@effect/platform-node"
import { assert, beforeEach, it } from "@effect/vitest"
import { Clock, Effect, Layer, Logger, Metric, Schema } from "effect"
import { Jobs, MemoryBackend, Tenant } from "effect-dgen"
import { HttpRouter } from "effect/http"
import { PrometheusMetrics } from "effect/observability"
import { spawn, spawnSync } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import { createServer } from "node:http"
import * as path from "node:path"
import { read, root } from "../../docs/documents.ts"
import { freePort } from "../../support/freePort.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { until } from "../../support/until.ts"
import { BAD, Cart, Ship, Shop } from "./shop.ts"

const RULES = "docs/operations/alerts.yml"
const ALERTS = read(RULES).match(/(?<=- alert: )\w+/g)!
const folder = temporaryFolder()

beforeEach(() => skipUnless("prometheus", "promtool"))

/** Writes a configuration that uses the rules. JSON is valid YAML. */
const writeConfig = (name: string, config: object) => {
  const file = path.join(folder, name)
  fs.writeFileSync(file, JSON.stringify({ rule_files: [path.join(root, RULES)], ...config }))
  return file
}

const promtool = (args: ReadonlyArray<string>, input = "") => {
  const { status, stderr, stdout } = spawnSync("promtool", args, { input, encoding: "utf8" })
  assert.strictEqual(status, 0, stdout + stderr)
}

/** Starts a Prometheus that scrapes `target`, and returns a function that reads its HTTP API. */
const startPrometheus = Effect.fnUntraced(function*(target: string) {
  const address = `127.0.0.1:${yield* Effect.promise(freePort)}`
  const config = writeConfig("prometheus.yml", {
    global: { scrape_interval: "1s", evaluation_interval: "1s" },
    scrape_configs: [{ job_name: "shop", static_configs: [{ targets: [target] }] }]
  })
  const flags = [`--config.file=${config}`, `--storage.tsdb.path=${folder}/data`, `--web.listen-address=${address}`]
  yield* Effect.acquireRelease(
    Effect.sync(() => spawn("prometheus", flags, { stdio: "ignore" })),
    (child) => Effect.promise(async () => child.kill("SIGKILL") && once(child, "close"))
  )
  return (route: string) =>
    Effect.promise((): Promise<any> =>
      fetch(`http://${address}/api/v1/${route}`).then(async (response) => (await response.json() as any).data).catch(
        () => undefined
      )
    )
})

it.live("no alert fires for a healthy process, and then one for each failure and for a backlog", () =>
  Effect.gen(function*() {
    const Reports = Jobs.make("reports", { data: Schema.Null })
    const port = yield* Effect.promise(freePort)
    yield* Layer.build(Layer.mergeAll(
      Reports.layerWorker(() => Effect.never, { shutdownGrace: 0 }),
      HttpRouter.serve(PrometheusMetrics.layerHttp()).pipe(
        Layer.provide(NodeHttpServer.layer(createServer, { host: "127.0.0.1", port }))
      )
    ))
    const api = yield* startPrometheus(`127.0.0.1:${port}`)
    const alerts = Effect.map(
      api("alerts"),
      (data): Array<string> =>
        data.alerts.map(({ annotations, labels, state }: any) => `${labels.alertname} ${state}: ${annotations.summary}`)
    )

    const cart = yield* Cart.client({ tuid: ["ada"] })
    yield* Effect.all([cart.call("Order", "o-1"), cart.cast("Note", "o-1"), Ship.execute({ order: "o-1" })])
    const query = encodeURIComponent(`effect_dgen_jobs_finished_total{type="mails"} == 1`)
    yield* until(api(`query?query=${query}`), (data) => data?.result.length === 1)
    const scrapedAt = yield* Clock.currentTimeMillis
    const rules = Effect.map(api("rules"), ({ groups }): Array<any> => groups.flatMap(({ rules }: any) => rules))
    const evaluated = yield* until(rules, (all) => all.every((rule) => Date.parse(rule.lastEvaluation) > scrapedAt))
    assert.sameMembers(evaluated.filter(({ health }) => health === "ok").map(({ name }) => name), ALERTS)
    assert.deepStrictEqual(yield* alerts, [])

    yield* Effect.all([cart.call("Order", BAD), cart.cast("Note", BAD)])
    // The first job occupies the worker's only slot, and the second has been due for ten minutes.
    yield* Tenant.transact(Effect.forEach([1, 2], (id) => Reports.add(id, null, { scheduledAt: scrapedAt - 600_000 })))
    const expected = [
      "DgenDeadJob firing: A job of the job type mails is dead",
      "DgenDeadJob firing: A job of the action type Charge is dead",
      "DgenDeadLetter firing: A message to Cart was dead-lettered",
      "DgenFailedWorkflow firing: An execution of Ship has failed",
      "DgenJobBacklog firing: A job of the job type reports has waited for more than five minutes"
    ]
    assert.sameMembers(yield* until(alerts, (firing) => expected.every((alert) => firing.includes(alert))), expected)

    const scraped = yield* Effect.promise(async () => (await fetch(`http://127.0.0.1:${port}/metrics`)).text())
    promtool(["check", "metrics"], scraped)
    // No state of the shop is large enough for the histogram of sizes.
    const used = read(RULES).match(/effect_dgen_(?!state_bytes)\w+/g)!
    assert.deepStrictEqual(used.filter((name) => !scraped.includes(`# TYPE ${name} `)), [])
  }).pipe(
    Effect.provide(Shop),
    Effect.scoped,
    Effect.provide(Layer.provideMerge(Tenant.layer(["shop"]), [MemoryBackend.layer, Logger.layer([])])),
    Effect.provideService(Metric.MetricRegistry, new Map())
  ))

/** Each case has series with one sample a minute, and the alerts that fire after 15 minutes. */
const CASES: ReadonlyArray<readonly [series: Record<string, string>, ...alerts: Array<string>]> = [
  // A failure before the first scrape, and one that is older than ten minutes.
  [{ jobs_dead_total: "_x12 1x3" }, "DgenDeadJob"],
  [{ jobs_dead_total: "0 1x14" }],
  // A scrape has failed ten minutes ago.
  [{ jobs_dead_total: "1x4 stale 1x9" }],
  [{ jobs_failing_attempts_total: "0x12 1x2" }, "DgenFailingJob"],
  [{ jobs_failing_attempts_total: "0 1x14" }],
  [{ dead_letters_total: "0x12 1x2" }, "DgenDeadLetter"],
  [{ [`workflows_ended_total{status="failed"}`]: "0x12 1x2" }, "DgenFailedWorkflow"],
  [{ [`workflows_ended_total{status="succeeded"}`]: "0x12 1x2" }],
  [{ consumers_ended_total: "0x12 1x2" }, "DgenStoppedServer"],
  [{ internal_errors_total: "0x12 1x2" }, "DgenInternalError"],
  [{ host_limits_reached_total: "0x12 1x2" }, "DgenHostLimit"],
  [{ store_changes_total: "0x12 1x2" }, "DgenStoreChanged"],
  [{ jobs_oldest_age_millis: "0+60000x15" }, "DgenJobBacklog"],
  [{ oldest_message_age_millis: "0+60000x15" }, "DgenMessageBacklog"],
  [{ timer_lateness_millis: "0+60000x15" }, "DgenLateTimer"],
  [{ projection_lag_millis: "0+60000x15" }, "DgenProjectionLag"],
  [{ delay_millis: "2000x15" }, "DgenOverload"],
  [{ delay_millis: "0x13 2000x1" }],
  [{ state_bytes_count: "0+1x15", [`state_bytes_bucket{le="4000000"}`]: "0+1x12 12x2" }, "DgenLargeState"],
  [{ state_bytes_count: "0+1x15", [`state_bytes_bucket{le="4000000"}`]: "0+1x15" }]
]

it("each rule fires for the series that it is about, and the monitoring page explains it", () => {
  assert.sameMembers([...CASES.flatMap(([, ...alerts]) => alerts), "DgenLateRemoval"], ALERTS)
  assert.sameMembers(read("docs/operations/monitoring.md").match(/(?<=`)Dgen\w+(?=`)/g)!, ALERTS)
  const tests = CASES.map(([series, ...alerts]) => ({
    interval: "1m",
    input_series: Object.entries(series).map(([name, values]) => ({ series: `effect_dgen_${name}`, values })),
    promql_expr_test: [{
      expr: `count by (alertname) (ALERTS{alertstate="firing"})`,
      eval_time: "15m",
      exp_samples: alerts.map((alert) => ({ labels: `{alertname="${alert}"}`, value: 1 }))
    }]
  }))
  promtool(["test", "rules", writeConfig("cases.yml", { tests })])
})

const MINUTE = 60_000

const latenessOf = (data: string) => `removal_lateness_millis{data="${data}"}`

/** Expects that the series fire `DgenLateRemoval` at some time within four hours, or never. */
const removalCase = (series: Record<string, string>, hasFired: boolean) => ({
  name: JSON.stringify(series),
  interval: "1m",
  input_series: Object.entries(series).map(([name, values]) => ({ series: `effect_dgen_${name}`, values })),
  promql_expr_test: [{
    expr: `count by (alertname) (count_over_time(ALERTS{alertname="DgenLateRemoval",alertstate="firing"}[4h]))`,
    eval_time: "4h",
    exp_samples: hasFired ? [{ labels: `{alertname="DgenLateRemoval"}`, value: 1 }] : []
  }]
})

it("late removal fires an alert while it falls further behind, and at no time while it catches up", () => {
  const cases: ReadonlyArray<readonly [values: string, hasFired: boolean]> = [
    // A stuck cleaner, and one that removes four fifths of what expires.
    [`0+${MINUTE}x240`, true],
    [`0+${MINUTE / 5}x240`, true],
    // A tenant resumes after ten hours, and its cleaner catches up slowly, or not at all.
    [`0x60 ${600 * MINUTE}-${MINUTE / 10}x180`, false],
    [`0x60 ${600 * MINUTE}+${MINUTE}x180`, true],
    // A process starts after downtime, and catches up.
    [`_x60 ${600 * MINUTE}-${MINUTE}x180`, false],
    // A type has lost its worker, and the sweeper that takes over passes once an hour.
    [`0+${MINUTE}x60 0x180`, false]
  ]
  const tests = cases.map(([values, hasFired]) => removalCase({ [latenessOf("events")]: values }, hasFired))
  promtool(["test", "rules", writeConfig("removal.yml", { tests })])
})

it.each([
  ["idempotencyKeys", "idempotency_keys_added_total", "idempotency_keys_removed_total"],
  ["events", "events_emitted_total", "events_removed_total"],
  ["finishedJobs", "jobs_finished_total", "jobs_removed_total"],
  ["deadJobs", "jobs_dead_total", "jobs_removed_total"],
  ["executions", "workflows_ended_total", "jobs_removed_total"]
])("a burst of expired %s fires no alert for as long as its backlog shrinks", (data, added, removed) => {
  const burst = (removals: string, late = data) => ({
    [latenessOf(late)]: `0+${MINUTE}x240`,
    // Messages without keys leave nothing to remove.
    messages_total: "0+9000x240",
    [`${added}{instance="web"}`]: "0+1000x240",
    [`${removed}{instance="worker"}`]: removals
  })
  const tests = [
    removalCase(burst("0+1500x240"), false),
    // The removal is too slow, covers only the data of other tenants, or stalls after two hours.
    removalCase(burst("0+800x240"), true),
    removalCase(burst("0+1010x240"), true),
    removalCase(burst("0+1500x120 180000x119"), true),
    // A small application happens to remove a few more rows than it adds, beside the ones that are stuck.
    removalCase({ ...burst("0+3x240"), [`${added}{instance="web"}`]: "0+2x240" }, true),
    // Another kind of data is stuck meanwhile.
    removalCase(burst("0+1500x240", data === "events" ? "idempotencyKeys" : "events"), true)
  ]
  promtool(["test", "rules", writeConfig("burst.yml", { tests })])
})
