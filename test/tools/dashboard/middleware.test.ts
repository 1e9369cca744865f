/** The dashboard in a Node server whose earlier middleware has read the body. `test/docs/nestjs.nightly.test.ts` uses the real Express. */
import * as NodeHttpServer from "@effect/platform-node/NodeHttpServer"
import { Effect, Layer, Logger, Scope } from "effect"
import { Admin, Backend, Dashboard, MemoryBackend, Tenant } from "effect-dgen"
import { DgenPromise } from "effect-dgen/promise"
import { DgenTest } from "effect-dgen/testing"
import { HttpRouter } from "effect/http"
import { once } from "node:events"
import { createServer, type IncomingMessage, type RequestListener } from "node:http"
import type { AddressInfo } from "node:net"
import { buffer, json, text } from "node:stream/consumers"
import { describe, expect, it, onTestFinished } from "vitest"
import { Letters, MUTATION_HEADERS } from "./support.ts"

type Request = IncomingMessage & { user?: unknown }
type Parser = (request: IncomingMessage) => Promise<unknown>
type Mount = (dgen: DgenPromise.Runtime) => Promise<RequestListener>

const App = Layer.merge(DgenTest.layer(), Logger.layer([]))

const MOUNTS = {
  "Dashboard.middleware": async (dgen) =>
    Dashboard.middleware<Request>(dgen, {
      authorize: async ({ isWrite, request }) => request.user === "ada" || (request.user === "bob" && !isWrite),
      identify: async ({ user }) => user as string
    }),
  "Effect's handler for Node": (dgen) => {
    const routes = Dashboard.layer({
      path: "/",
      authorize: ({ isWrite, request: { headers } }) =>
        Effect.succeed(headers["x-user"] === "ada" || (headers["x-user"] === "bob" && !isWrite))
    })
    const scope = Scope.makeUnsafe()
    const app = Scope.provide(HttpRouter.toHttpEffect(routes), scope)
    return dgen.run(Effect.flatMap(app, (app) => NodeHttpServer.makeHandler(app, { scope })))
  }
} satisfies Record<string, Mount>

const serve = async (mount: Mount, parse?: Parser, shared?: DgenPromise.Runtime) => {
  const dgen = shared ?? await DgenPromise.make(App)
  onTestFinished(dgen.dispose)
  const letters = dgen.jobs(Letters)
  await letters.add("a", { text: "hello" })
  const handle = await mount(dgen)
  const server = createServer(async (request, response) =>
    handle(Object.assign(request, { body: await parse?.(request), user: request.headers["x-user"] }), response)
  ).listen(0, "127.0.0.1")
  onTestFinished(() => server.close().closeAllConnections())
  await once(server, "listening")
  const origin = `http://127.0.0.1:${(server.address() as AddressInfo).port}`
  const remove = (headers: Record<string, string> = {}) =>
    fetch(`${origin}/api/mutate`, {
      method: "POST",
      headers: { ...MUTATION_HEADERS, origin, "x-user": "ada", ...headers },
      body: JSON.stringify({ operation: "jobs.remove", type: "letters", id: "a" })
    })
  const get = (path: string) => fetch(origin + path, { headers: { "x-user": "ada" } })
  return { dgen, get, letters, remove }
}

describe.each(Object.entries(MOUNTS))("%s", (_, mount) => {
  it.each<[string, Parser | undefined]>([
    ["no parser", undefined],
    ["a JSON parser", json],
    ["a text parser", text],
    ["a raw parser", buffer],
    ["a parser of another content type", async () => ({})]
  ])("behind %s, the dashboard makes a change, and refuses forged and unauthorized ones", async (_, parse) => {
    const { letters, remove } = await serve(mount, parse)
    const refused = await Promise.all([
      remove({ "x-user": "bob" }),
      remove({ origin: "https://evil.example" }),
      remove({ "x-effect-dgen": "" }),
      remove({ "content-type": "application/x-www-form-urlencoded" })
    ])
    expect(refused.map(({ status }) => status)).toEqual([403, 403, 403, 415])
    // A proxy that replaces the Host header causes the same refusal.
    expect(await refused[1].text()).toContain("Host header")
    expect(await letters.getState("a")).toBe("pending")
    expect((await remove()).status).toBe(200)
    await expect(letters.getState("a")).rejects.toMatchObject({ _tag: "JobNotFound" })
  })

  it("the dashboard says so if a middleware has read the body and left nothing", async () => {
    const { remove } = await serve(mount, async (request) => void await text(request))
    expect(await (await remove()).text()).toContain("mount the dashboard before that middleware")
    expect((await remove({ "x-user": "eve" })).status).toBe(401)
  })
})

it("the middleware logs an internal error through the application's logger", async () => {
  const lines: Array<string> = []
  const logger = Logger.make(({ message }) => lines.push(String(message)))
  let isBroken = false
  const breakable = Effect.map(Effect.service(Backend.Backend), (backend) => ({
    ...backend,
    begin: Effect.suspend(() => isBroken ? Effect.die("a bug in the driver") : backend.begin)
  }))
  const store = Layer.provide(Layer.effect(Backend.Backend, breakable), MemoryBackend.layer)
  const dgen = await DgenPromise.make(
    Layer.provideMerge(Tenant.layer(["app"]), Layer.merge(store, Logger.layer([logger])))
  )
  const { remove } = await serve(MOUNTS["Dashboard.middleware"], undefined, dgen)
  isBroken = true
  const { status } = await remove()
  isBroken = false
  expect(status).toBe(500)
  expect(lines.join()).toContain("internal error in a dashboard request")
})

it("the middleware records the user and the address of a change", async () => {
  const { dgen, remove } = await serve(MOUNTS["Dashboard.middleware"], json)
  await remove()
  const trail = JSON.stringify(await dgen.transact(Admin.audit.list()))
  expect(trail).toMatch(/"ada"/)
  expect(trail).toMatch(/"127\.0\.0\.1"/)
})

it.each([
  ["throws", () => expect.unreachable()],
  ["rejects", () => Promise.reject(new Error("no session store"))],
  ["returns a truthy value", () => "ada" as never],
  ["reads the field of an object", ({ job }: any) => job?.type !== "payroll"],
  ["reads that field of a copy", (access: any) => ({ ...access }).job === undefined],
  ["catches the error of that read", (access: any) => Promise.resolve().then(() => !access.job).catch(() => true)]
])("the middleware denies a request if authorize %s", async (_, authorize) => {
  const { get, remove } = await serve(async (dgen) => Dashboard.middleware(dgen, { authorize }))
  expect([(await get("/")).status, (await remove()).status]).toEqual([401, 401])
})

it("the middleware passes on the requests outside its path, follows a reload, and answers 503 after a disposal", async () => {
  const mount: Mount = async (dgen) => {
    const dashboard = Dashboard.middleware(dgen, { path: "/jobs", authorize: () => true })
    return (request, response) => dashboard(request, response, () => response.writeHead(418).end())
  }
  const { dgen, get } = await serve(mount, undefined, DgenPromise.shared("middleware", App))
  const responses = await Promise.all(["/jobs", "/jobs?a=1", "/jobs/app.js", "/jobs2", "/"].map(get))
  expect(responses.map(({ status }) => status)).toEqual([200, 200, 200, 418, 418])
  const path = ["reloaded"]
  DgenPromise.shared("middleware", Layer.provide(Tenant.layer(path), MemoryBackend.layer))
  expect(await (await get("/jobs/api/about")).json()).toMatchObject({ tenant: path })
  await dgen.dispose()
  expect((await get("/jobs")).status).toBe(503)
  expect(() => Dashboard.middleware(dgen, {} as never)).toThrow("authorize")
})
