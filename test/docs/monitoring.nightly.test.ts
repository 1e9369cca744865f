/**
 * Runs the starter with the set-up of the monitoring page and the real OpenTelemetry SDK, which it installs from npm. The
 * starter has no workflow, so the test adds one that the job of a receipt starts.
 */
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import { createServer } from "node:http"
import type { AddressInfo } from "node:net"
import * as path from "node:path"
import { json } from "node:stream/consumers"
import { afterAll, assert, beforeAll, beforeEach, expect, it, onTestFinished } from "vitest"
import { runCommand } from "../../scripts/portable.mjs"
import { freePort } from "../support/freePort.ts"
import { skipUnless } from "../support/skipUnless.ts"
import { markdownBlocks, read, root } from "./documents.ts"
import { fileName, write } from "./programs.ts"

const PACKAGES = [
  `@effect/opentelemetry@${JSON.parse(read("node_modules/effect/package.json")).version}`,
  "@opentelemetry/api@1",
  "@opentelemetry/resources@3",
  "@opentelemetry/semantic-conventions@1",
  "@opentelemetry/sdk-trace@3",
  "@opentelemetry/sdk-logs@3",
  "@opentelemetry/sdk-metrics@3",
  "@opentelemetry/exporter-trace-otlp-http@0.302",
  "@opentelemetry/exporter-logs-otlp-http@0.302"
]

const SHIPPING = `
  import { Effect, Schema } from "effect"
  import { Activity, Workflow } from "effect/workflow"
  export const Ship = Workflow.make("Ship", { payload: { order: Schema.String }, idempotencyKey: ({ order }) => order })
  export const ShipWorker = Ship.toLayer(() => Activity.make({ name: "pack", execute: Effect.log("Packed") }))`

/** By file, the lines that are added at its start, and the texts that are replaced. */
const EDITS: Record<string, readonly [string, ...Array<readonly [string | RegExp, string]>]> = {
  "main.ts": [
    `import { PrometheusMetrics } from "effect/observability"\nimport { Telemetry } from "./telemetry.ts"`,
    ["Layer.merge(ApiRoutes, HealthRoutes)", "Layer.mergeAll(ApiRoutes, HealthRoutes, PrometheusMetrics.layerHttp())"],
    ["Layer.provide(Store),", "$& Layer.provide(Telemetry),"]
  ],
  "app.ts": [
    `import { DgenWorkflow } from "effect-dgen"\nimport { ShipWorker } from "./shipping.ts"`,
    ["AccountHost)", "AccountHost, DgenWorkflow.layer())"],
    ["ReceiptWorker)", "ReceiptWorker, ShipWorker)"]
  ],
  "account.ts": ["", ["yield* Receipts.add(", `yield* Effect.log("Withdrawn")\n$&`]],
  "receipts.ts": [
    `import { Ship } from "./shipping.ts"`,
    [/Effect\.log\(.*\)/, "Effect.andThen($&, Effect.asVoid(Ship.execute({ order: data.account }, { discard: true })))"]
  ]
}

/** Inside the repository and without a manifest, so that the project shares its Effect and imports the library's sources. */
const project = path.join(root, ".data", `monitoring-${process.pid}`)
const PATIENTLY = { timeout: 45_000, interval: 200 }

const run = (command: string, ...args: Array<string>) => {
  const { status, stderr, stdout } = runCommand(command, args, { cwd: project, encoding: "utf8" })
  assert.strictEqual(status, 0, `${stdout}${stderr}`)
}

beforeAll(() => {
  fs.cpSync(path.join(root, "examples/starter/src"), path.join(project, "src"), { recursive: true })
  const setUp = markdownBlocks("docs/operations/monitoring.md").find((block) => fileName(block) === "telemetry.ts")!
  write(path.join(project, "src/telemetry.ts"), setUp.code)
  write(path.join(project, "src/shipping.ts"), SHIPPING)
  for (const [name, [imports, ...replacements]] of Object.entries(EDITS)) {
    const file = path.join(project, "src", name)
    write(
      file,
      replacements.reduce((code, [from, to]) => code.replace(from, to), `${imports}\n${fs.readFileSync(file, "utf8")}`)
    )
  }
  run(
    "npm",
    "install",
    "--prefix",
    project,
    "--no-save",
    "--legacy-peer-deps",
    "--prefer-offline",
    "--no-audit",
    ...PACKAGES
  )
}, 600_000)

afterAll(() => fs.rmSync(project, { recursive: true, force: true }))

beforeEach(() => skipUnless("signals"))

/** A span or a log record of OTLP's JSON, with its attributes as a record. */
const withAttributes = (item: any) => ({
  ...item,
  attributes: Object.fromEntries(item.attributes.map(({ key, value }: any) => [key, Object.values(value)[0]]))
})

/** Sends each order through the starter, with a trace that is sampled or not. Returns what the process has exported. */
const exportOf = async (orders: Record<string, boolean>, TRACE_RATIO: string) => {
  const [spans, logs]: [Array<any>, Array<any>] = [[], []]
  const collector = createServer(async (request, response) => {
    const { resourceLogs = [], resourceSpans = [] } = await json(request) as any
    for (const scope of resourceSpans.flatMap((each: any) => each.scopeSpans)) {
      spans.push(...scope.spans.map(withAttributes))
    }
    for (const scope of resourceLogs.flatMap((each: any) => each.scopeLogs)) {
      logs.push(...scope.logRecords.map(withAttributes))
    }
    response.end("{}")
  }).listen(0, "127.0.0.1")
  onTestFinished(() => void collector.close())
  const [PORT] = await Promise.all([freePort().then(String), once(collector, "listening")])
  const OTEL_EXPORTER_OTLP_ENDPOINT = `http://127.0.0.1:${(collector.address() as AddressInfo).port}`
  const settings = {
    DATABASE_URL: `sqlite:${PORT}.db`,
    OTEL_EXPORTER_OTLP_ENDPOINT,
    PORT,
    TRACE_RATIO
  }
  const child = spawn(process.execPath, ["--conditions=effect-dgen-source", "src/main.ts"], {
    cwd: project,
    env: { ...process.env, ...settings },
    stdio: ["ignore", "ignore", "inherit"]
  })
  const closed = once(child, "close")
  onTestFinished(() => void child.kill("SIGKILL"))
  const scrape = async () => (await fetch(`http://127.0.0.1:${PORT}/metrics`)).text()
  await expect.poll(scrape, PATIENTLY).toContain("effect_dgen_")
  const traces: Record<string, string> = {}
  for (const [order, isSampled] of Object.entries(orders)) {
    traces[order] = Buffer.from(order).toString("hex").padStart(32, "0")
    const traceparent = `00-${traces[order]}-00f067aa0ba902b7-0${Number(isSampled)}`
    for (const operation of ["deposit", "withdraw"]) {
      const headers = { "content-type": "application/json", ...operation === "withdraw" && { traceparent } }
      const url = `http://127.0.0.1:${PORT}/accounts/${operation}/${order}`
      assert.isTrue((await fetch(url, { method: "POST", headers, body: `{"amount":30}` })).ok)
    }
  }
  const ended = new RegExp(`workflows_ended_total\\{.*"succeeded".*\\} ${Object.keys(orders).length}\n`)
  await expect.poll(scrape, PATIENTLY).toMatch(ended)
  const metrics = await scrape()
  child.kill("SIGTERM")
  await closed
  return { spans, logs, metrics, traces }
}

it("the page's set-up compiles", () => {
  const config = { extends: path.join(root, "examples/starter/tsconfig.json"), include: ["src/telemetry.ts"] }
  write(path.join(project, "tsconfig.json"), JSON.stringify(config))
  run(process.execPath, path.join(root, "node_modules/typescript/bin/tsc"), "-p", ".")
})

/** Replaces the subject in the name of a span by the placeholders of the reference. */
const toDocumentedName = (name: string, { kind, tag }: Record<string, unknown>) =>
  name.replace(/ .*/, kind !== undefined ? " TYPE" : tag === undefined ? " SERVER" : " SERVER.TAG")

it("the export leads from an order's request to its handler, its job and its workflow, as the reference says", async () => {
  const { logs, metrics, spans, traces } = await exportOf({ "o-7": true }, "1")
  const spanOf = ({ spanId }: any) => spans.find((span) => span.spanId === spanId)
  /** A span and its causes: its parent, or else the span to which it links. */
  const causes = (span: any): Array<any> =>
    span === undefined ? [] : [span, ...causes(spanOf(span.links?.[0] ?? { spanId: span.parentSpanId }))]
  const lineOf = (text: string) => logs.find(({ body }) => body.stringValue?.startsWith(text))
  const chain = causes(spanOf(lineOf("Packed")))
  expect(chain.map(({ name }) => name)).toEqual([
    "pack",
    "process Ship",
    "Ship.execute",
    "process receipts",
    "process Account.Withdraw",
    "call Account.Withdraw",
    expect.stringContaining("POST")
  ])
  const [, workflow, , job, handler, call, request] = chain
  expect(request.traceId).toBe(traces["o-7"])
  expect(lineOf("Withdrawn")).toMatchObject({
    traceId: request.traceId,
    spanId: handler.spanId,
    attributes: { server: "Account" }
  })
  expect(lineOf("Sent o-7")).toMatchObject({ traceId: job.traceId, attributes: { jobType: "receipts" } })
  expect(lineOf("Packed")).toMatchObject({ traceId: workflow.traceId, attributes: { workflow: "Ship", key: "o-7" } })
  // OTLP numbers the kind of a producer 4, and that of a consumer 5.
  expect([call, handler, job, workflow].map(({ attributes, kind }) => [kind, attributes["messaging.destination.name"]]))
    .toEqual([[4, "Account"], [5, "Account"], [5, "receipts"], [5, "Ship"]])

  const reference = read("docs/reference/telemetry.md")
  const rowOf = (name: string) =>
    reference.split("\n").find((line) => line.split(" | ")[0]!.includes(`\`${name}\``)) ?? ""
  const librarySpans = spans.filter(({ attributes }) => ["server", "kind", "keys"].some((key) => key in attributes))
  expect(librarySpans).toEqual(expect.arrayContaining([call, handler, job, workflow]))
  for (const { attributes, name } of librarySpans) {
    const [own, conventional] = [false, true].map((is) =>
      Object.keys(attributes).filter((key) => key.startsWith("messaging.") === is)
    )
    const documented = rowOf(toDocumentedName(name, attributes)).split(" | ")[1]!
    for (const key of own!) expect(documented, name).toContain(`\`${key}\``)
    expect(own, name).toEqual(expect.arrayContaining(documented.split(". ")[0]!.match(/(?<=`)\w+(?=`)/g)!))
    for (const key of conventional!) expect(reference).toContain(`\`${key}\``)
  }
  for (const [, name, type] of metrics.matchAll(/^# TYPE (effect_dgen_\w+) (\w+)$/gm)) {
    expect(rowOf(name!), name).toContain(`| ${type} |`)
  }
  for (const [label] of metrics.matchAll(/(?<=[{,])(?!le=)\w+(?==")/g)) expect(reference).toContain(`\`${label}\``)
})

it("the sampler keeps a job and a workflow if and only if their request was sampled", async () => {
  const orders = Object.fromEntries(Array.from({ length: 16 }, (_, index) => [`o-${index}`, index % 2 === 0]))
  const sampled = Object.keys(orders).filter((order) => orders[order])
  const runs = (await exportOf(orders, "0.5")).spans.map(({ attributes }) => attributes)
  assert.sameMembers(runs.filter(({ kind }) => kind === "job").map(({ id }) => /o-\d+/.exec(id)![0]), sampled)
  assert.sameMembers(runs.filter(({ kind }) => kind === "workflow").map(({ key }) => key), sampled)
})
