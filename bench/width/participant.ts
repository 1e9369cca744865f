/** Fills both databases, and measures each operation and its reference in turn. */
import { Effect, Layer, ManagedRuntime, Scope, Stream } from "effect"
import { Admin } from "effect-dgen"
import { FetchHttpClient } from "effect/http"
import { RpcClient, RpcSerialization } from "effect/rpc"
import * as assert from "node:assert/strict"
import { randomUUID } from "node:crypto"
import { once } from "node:events"
import * as http from "node:http"
import type { AddressInfo } from "node:net"
import { text } from "node:stream/consumers"
import { fileURLToPath } from "node:url"
import { DgenPromise } from "../../src/promise/index.ts"
import { runNode } from "../support/processes.ts"
import { countedTenant } from "../support/requests.ts"
import { Board, Box, Hosts, layerHttp, Mails, makeItems, progress, Rpcs, Steps, Waiting } from "./application.ts"
import type { Gap, Settings } from "./benchmark.ts"
import { makeMeter } from "./meter.ts"
import { openReference } from "./reference.ts"
import { SHAPES } from "./workflowShapes.ts"

type Task = () => Promise<unknown>
type Operation = readonly [title: string, ours: Task, reference: Task, callers?: number]

const portOf = (server: http.Server) => (server.address() as AddressInfo).port

const request = async (server: http.Server, path: string, method = "GET"): Promise<string> => {
  const [response] = await once(
    http.request({ host: "127.0.0.1", port: portOf(server), path, method }).end(),
    "response"
  )
  assert.ok(response.statusCode < 300, `${path} answered with ${response.statusCode}`)
  return text(response)
}

const untilDone = (send: Task): Task => () => Promise.all([once(progress, "done"), send()])

export const start = async (settings: Settings) => {
  const measure = makeMeter(settings)
  const sql = await openReference(settings.referenceUrl)
  const server = http.createServer()
  const App = layerHttp(server, settings.suite === "width").pipe(
    Layer.provideMerge(Hosts),
    Layer.provideMerge(countedTenant(settings.url))
  )
  const dgen = await DgenPromise.make(App)
  const { run, transact } = dgen

  const fillBoard = async (length: number) => {
    const id = `board-${length}`
    const client = await run(Board.client({ tuid: [id] }))
    const items = makeItems(length)
    for (let from = 0; from < length; from += 1_000) {
      await run(client.call("Add", items.slice(from, from + 1_000), { timeout: "1 minute" }))
      await sql.insert(id, items.slice(from, from + 1_000))
    }
    await sql.addBoard(id, items)
    const view = (from: http.Server) => async () => assert.equal(await request(from, `/count/${id}`), `${length}`)
    return { id, client, view }
  }

  const reads = async (size: string, length: number): Promise<Array<Operation>> => {
    const { client, id, view } = await fillBoard(length)
    return [
      [`${size}, unchanged`, view(server), view(sql.server)],
      [
        `${size}, with a change before each read`,
        () => run(client.call("Change")).then(view(server)),
        () => sql.changeOne(id).then(view(sql.server))
      ]
    ]
  }

  const states = async (size: string, length: number): Promise<Array<Operation>> => {
    const { client, id, view } = await fillBoard(length)
    const promised = dgen.client(Board, { tuid: [id] })
    const protocol = RpcClient.layerProtocolHttp({ url: `http://127.0.0.1:${portOf(server)}/rpc` })
    const rpcRuntime = ManagedRuntime.make(
      Layer.provide(protocol, [FetchHttpClient.layer, RpcSerialization.layerNdjson])
    )
    const rpc = await rpcRuntime.runPromise(Scope.provide(RpcClient.make(Rpcs), rpcRuntime.scope))
    const change = () => sql.changeOne(id)
    const read = () => sql.readBoard(id)
    const changeOverHttp = () => request(sql.server, `/change/${id}`, "POST")
    const tuid = encodeURIComponent(JSON.stringify([id]))
    return [
      [`Change an item of ${size}: Effect`, () => run(client.call("Change")), change],
      [`Change an item of ${size}: promise`, () => promised.call("Change"), change],
      [`Change an item of ${size}: HTTP`, () => request(server, `/change/${id}`, "POST"), changeOverHttp],
      [
        `Change an item of ${size}: RPC`,
        () => rpcRuntime.runPromise(rpc["Board.Change"]({ tuid: id })),
        () => fetch(`http://127.0.0.1:${portOf(sql.server)}/change/${id}`, { method: "POST" }).then((it) => it.text())
      ],
      [`Read ${size}: Effect`, () => run(client.state), read],
      [`Read ${size}: promise`, () => promised.state(), read],
      [`Read ${size}: HTTP view`, view(server), view(sql.server)],
      [`Read ${size}: first value of a subscription`, () => run(Stream.runHead(client.changes)), read],
      [
        `Read ${size}: dashboard`,
        () => request(server, `/dgen/api/server?definition=Board&tuid=${tuid}`),
        view(sql.server)
      ]
    ]
  }

  const writes = async (count: number): Promise<Array<Operation>> => {
    const items = makeItems(count).reverse()
    const tuid = [`writes-${count}`]
    const client = await run(Box.client({ tuid }))
    const castAll = (tag: "Put" | "Mail") => () => run(client.castAll(items.map((item) => [tag, item] as const)))
    const setTimers = Effect.forEach(items, (item, delay) => Box.castLaterTx("Put", item, { tuid, delay: delay / 100 }))
    const addJobs = () => transact(Mails.addAll(items.map((data) => ({ id: randomUUID(), data }))))
    const emit = Effect.forEach(items, (item) => Box.emitTx(item, { tuid }))
    const payload = () => ({ id: randomUUID(), steps: count })
    const inBatches = () => sql.queue(items, 16)
    const saveSteps = () => sql.saveSteps(items)
    return [
      [`Send and handle casts, ${count} at once: Effect`, untilDone(castAll("Put")), inBatches],
      [
        `Request and run durable actions, ${count} at once: Effect`,
        untilDone(castAll("Mail")),
        () => sql.queue(items, 1)
      ],
      [`Set and fire timers, ${count} at once: Effect`, untilDone(() => transact(setTimers)), inBatches],
      [`Add and run jobs, ${count} at once: Effect`, untilDone(addJobs), inBatches],
      [`Emit events, ${count} at once: Effect`, () => transact(emit), () => sql.insert("events", items)],
      [`Run a workflow of length ${count}: Effect`, () => run(Steps.execute(payload())), saveSteps],
      [`Run a workflow of length ${count}: promise`, () => dgen.workflow(Steps).execute(payload()), saveSteps]
    ]
  }

  const shapes = (callers: number): Array<Operation> =>
    SHAPES.map(({ execute, result, steps, title }) => {
      const items = makeItems(steps)
      return [
        `Run a workflow with ${title}: ${callers === 1 ? "one caller" : `${callers} callers`}`,
        async () => assert.equal(await run(execute({ id: randomUUID() })), result),
        () => sql.saveSteps(items),
        callers
      ]
    })

  const lists = async (limit: number): Promise<Array<Operation>> => {
    const group = `group-${limit}`
    const items = makeItems(limit)
    const join = ({ id }: { id: string }) =>
      Effect.flatMap(Box.client({ tuid: [id] }), (box) => box.call("Join", group))
    await run(Effect.forEach(items, join, { concurrency: 32 }))
    await run(Effect.forEach(items, ({ id }) => Steps.execute({ id, steps: 1 }), { concurrency: 32 }))
    await transact(Effect.forEach(items, (item) => Box.emitTx(item, { tuid: [group] })))
    await transact(Waiting.addAll(items.map((data) => ({ id: data.id, data, delay: "1 day" as const }))))
    await sql.insert(group, items)
    const select = () => sql.select(group, limit)
    return [
      [`Read ${limit} events: Effect`, () => transact(Box.readEvents({ tuid: [group], limit })), select],
      [
        `Find ${limit} states: Effect`,
        () => transact(Box.find("group", { prefix: [group], limit, states: true })),
        select
      ],
      [`List ${limit} jobs: Effect`, () => transact(Waiting.list({ limit })), select],
      [`List ${limit} jobs: Admin`, () => transact(Admin.jobs.list("waiting", { limit })), select],
      [`List ${limit} executions: Admin`, () => transact(Admin.workflows.list({ workflow: "Steps", limit })), select],
      [`List ${limit} servers: Admin`, () => transact(Admin.servers.list({ definition: "Box", limit })), select]
    ]
  }

  /** These show one page, whose size is their own. They come after `lists`, which creates the servers. */
  const pages = (): Array<Operation> => {
    const store = settings.url.startsWith("file:") ? `sqlite:${fileURLToPath(settings.url)}` : settings.url
    return [[
      "List a page of servers: dashboard",
      () => request(server, "/dgen/api/servers?definition=Box"),
      () => request(sql.server, "/list/group-200/50")
    ], [
      "List a page of servers: CLI",
      () => runNode("dist/internal/tools/cli/main.js", "servers", "list", "--store", store, "--tenant", "bench"),
      () => runNode("--input-type=module", "--eval", "import 'effect'")
    ]]
  }

  const suites = {
    reads: () => [reads("100 kB", 500), reads("5 MB", 25_000)],
    shapes: () => [shapes(1), shapes(64)],
    width: () => [states("1 kB", 5), states("100 kB", 500), writes(1), writes(100), lists(5), lists(200), pages()]
  }
  let operations: Array<Operation> = []
  return {
    prepare: async () => {
      operations = (await Promise.all(suites[settings.suite]())).flat()
      return { completed: 0, failures: 0 }
    },
    run: async (seconds: number) => {
      const share = seconds / operations.length
      const gaps: Array<Gap> = []
      for (const [title, ours, reference, callers] of operations) {
        // The first read after another operation's changes would not find its state unchanged.
        if (/^Read|unchanged/.test(title)) await ours()
        // The reference has one caller in any case, because it shares no work among callers.
        gaps.push({
          title,
          ours: await measure(ours, 0.8 * share, callers),
          reference: await measure(reference, 0.2 * share)
        })
      }
      return { completed: 0, failures: 0, gaps }
    }
  }
}
