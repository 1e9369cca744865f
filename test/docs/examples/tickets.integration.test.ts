/** Runs `examples/tickets` as its documentation says, with real processes. */
import { assert, describe, it } from "@effect/vitest"
import { Effect, Random, Schedule, Stream } from "effect"
import { DgenProxy } from "effect-dgen"
import { FetchHttpClient, HttpClient, HttpClientRequest } from "effect/http"
import { HttpApiClient } from "effect/http-api"
import { fork, spawn } from "node:child_process"
import { randomUUID } from "node:crypto"
import { once } from "node:events"
import { availableParallelism } from "node:os"
import * as path from "node:path"
import { createInterface } from "node:readline"
import { text } from "node:stream/consumers"
import { onTestFinished } from "vitest"
import { Api } from "../../../examples/tickets/api.ts"
import { SEATS } from "../../../examples/tickets/show.ts"
import { temporaryDatabase } from "../../backend/postgres/sharedServer.ts"
import { deadPort } from "../../support/deadPort.ts"
import { seed } from "../../support/seed.ts"
import { skipUnless } from "../../support/skipUnless.ts"
import { temporaryFolder } from "../../support/temporary.ts"
import { NIGHTLY } from "../../support/tier.ts"
import { browse, browserTest, newPage, useBrowser } from "../../tools/dashboard/browser.ts"
import { root } from "../documents.ts"

useBrowser()

const BUYERS = 200
const PARTY = SEATS / BUYERS
const params = { tuid: "hamlet" } as const

/**
 * Concurrent buyers of several processes. Together these admit a first burst of all buyers, which a host that shares two cores
 * with them, the database and another test cannot answer in time.
 */
const BUYERS_PER_CORE = 32

const poll = <A, E, R>(effect: Effect.Effect<A, E, R>, until: (value: A) => boolean) =>
  Effect.repeat(effect, { until, schedule: Schedule.jittered(Schedule.spaced("500 millis")) })

/** Starts the example. `processes` always has the latest address and id of each process. */
const startExample = Effect.fnUntraced(function*(store: string, count: number, holdTime: string) {
  const env = { ...process.env, PORT: "0", TICKETS_STORE: store, HOLD_TIME: holdTime }
  const main = spawn(process.execPath, ["examples/tickets/main.ts"], {
    cwd: root,
    env,
    stdio: ["ignore", "pipe", "inherit"]
  })
  const closed = once(main, "close")
  const stop = Effect.promise(() => (main.kill(), closed))
  yield* Effect.addFinalizer(() => stop)
  const lines: Array<string> = []
  const processes: Array<{ url: string; pid: number }> = []
  createInterface(main.stdout).on("line", (line) => {
    lines.push(line)
    const [, number, url, pid] = /^process (\d) serves (.*);.* (\d+)$/.exec(line) ?? []
    if (url !== undefined) processes[Number(number) - 1] = { url, pid: Number(pid) }
  })
  const started = poll(Effect.sync(() => lines.filter((line) => line.includes("crash it")).length), (n) => n >= count)
  yield* started
  return { lines, processes, stop, provider: lines[0]!.split(" ").at(-1)! }
})

type Example = Effect.Success<ReturnType<typeof startExample>>

interface OrderItem {
  readonly id: string
  readonly seats: ReadonlyArray<number>
  readonly status: string
}

/**
 * A user's clients. Each request goes to a random process, and is retried with the same idempotency key. Only
 * `Overloaded`, timeouts and lost connections are retried. Whether a call times out depends on the machine's load, so
 * `system/simulation/overload` checks that in virtual time.
 */
const connect = Effect.fnUntraced(function*({ processes }: Example, user: string) {
  const httpClient = HttpClient.mapRequestEffect(
    yield* HttpClient.HttpClient,
    (request) =>
      Effect.map(
        Random.nextIntBetween(0, processes.length - 1),
        (index) =>
          request.pipe(HttpClientRequest.prependUrl(processes[index]!.url), HttpClientRequest.setUrlParam("user", user))
      )
  )
  const retry = <A, E extends { readonly _tag: string }>(request: Effect.Effect<A, E>) =>
    Effect.retry(request, {
      while: (error: any) =>
        error._tag === "Overloaded" || error._tag === "CallTimeout" ||
        (error._tag === "HttpClientError" && error.reason._tag !== "StatusCodeError"),
      schedule: Schedule.jittered(Schedule.spaced("500 millis"))
    }).pipe(DgenProxy.withIdempotencyKey(randomUUID()))
  const { shows } = yield* HttpApiClient.makeWith(Api, { httpClient })
  const orders = retry(Effect.flatMap(HttpClient.filterStatusOk(httpClient).get("/orders"), ({ json }) => json))
  return { shows, retry, orders: orders as Effect.Effect<any, unknown> as Effect.Effect<Array<OrderItem>, unknown> }
})

const partyAt = (block: number) => Array.from({ length: PARTY }, (_, index) => block * PARTY + index + 1)

/**
 * Tries until the buyer has paid for a block of seats. One in ten buyers abandons the first hold, and another one in ten
 * begins with a stolen card. The show therefore sells out only if those seats are released.
 */
const buy = Effect.fnUntraced(function*(example: Example, buyer: number, freeBlocks: () => Array<number>) {
  const { orders, retry, shows } = yield* connect(example, `buyer${buyer}`)
  let holds = 0
  const attempt = Effect.gen(function*() {
    const blocks = yield* poll(Effect.sync(freeBlocks), (blocks) => blocks.length > 0)
    const seats = partyAt(blocks[yield* Random.nextIntBetween(0, blocks.length - 1)]!)
    const id = yield* retry(shows.Hold({ params, payload: { seats } }))
    const isFirst = holds++ === 0
    if (isFirst && buyer % 10 === 0) return undefined
    yield* retry(shows.Buy({ params, payload: { id, card: isFirst && buyer % 10 === 1 ? "stolen" : "good" } }))
    const order = Effect.map(Effect.delay(orders, "1 second"), (all) => all.find((order) => order.id === id)!)
    return yield* poll(order, ({ status }) => status !== "paying")
  }).pipe(
    Effect.catchIf((error: any) => error._tag === "SeatTaken" || error._tag === "NotHeld", () => Effect.undefined)
  )
  return (yield* poll(attempt, (order) => order?.status === "paid"))!
})

const sellOut = Effect.fnUntraced(function*(store: string, count: number) {
  skipUnless("signals")
  const example = yield* startExample(store, count, "12 seconds")
  // The buyers share the live map of the first one.
  const { shows } = yield* connect(example, "buyer0")
  let map: Effect.Success<ReturnType<typeof shows.map<"decoded-only">>> = []
  yield* Stream.unwrap(shows.mapChanges({ params })).pipe(
    Stream.runForEach((value) => Effect.sync(() => map = value ?? [])),
    Effect.ignore,
    Effect.repeat(Schedule.spaced("200 millis")),
    Effect.forkScoped
  )
  const blocks = Array.from({ length: BUYERS }, (_, block) => block)
  const freeBlocks = () => {
    const taken = new Set(map.map(({ seats }) => seats[0]))
    return blocks.filter((block) => !taken.has(block * PARTY + 1))
  }

  // The buyers trigger the kills, so each one falls into the sale on any machine. Every process is killed once, and one of
  // them hosts the show.
  const killAt = example.processes.map((_, index) => 1 + index * 60)
  let served = 0
  const orders = yield* Effect.forEach(
    blocks,
    (buyer) =>
      Effect.tap(buy(example, buyer, freeBlocks), () =>
        Effect.sync(() => {
          const victim = example.processes[killAt.indexOf(++served)]
          if (victim === undefined) return
          process.kill(victim.pid, "SIGKILL")
        })),
    { concurrency: count === 1 ? BUYERS : BUYERS_PER_CORE * availableParallelism() }
  )

  const sold = orders.flatMap(({ seats }) => seats).sort((a, b) => a - b)
  assert.deepStrictEqual(sold, blocks.flatMap(partyAt), "each seat is sold once")
  const charged = yield* Effect.flatMap(HttpClient.get(`${example.provider}/charged`), ({ json }) => json)
  assert.sameMembers(
    charged as Array<string>,
    orders.map(({ id }) => `hamlet/${id}`),
    "exactly the buyers with seats are charged"
  )
  yield* poll(Effect.sync(() => map), (map) => map.filter(({ status }) => status === "sold").length === BUYERS)
  assert.deepStrictEqual(map.filter(({ mine }) => mine).map(({ seats }) => seats), [orders[0]!.seats])

  const linesWith = (text: string) => example.lines.filter((line) => line.includes(text))
  yield* poll(Effect.sync(() => linesWith("crash it").length), (started) => started >= 2 * count)
  yield* example.stop
  const ends = linesWith(" ended with ").map((line) => line.split(" ").at(-1))
  assert.deepStrictEqual(ends, [...killAt.map(() => "SIGKILL"), ...killAt.map(() => "0")], example.lines.join("\n"))
})

const testSellOut = (title: string, store: string, count: number) =>
  it.live(
    `the tickets example sells each seat once ${title} while processes are killed (seed ${seed})`,
    () => sellOut(store, count).pipe(Effect.scoped, Random.withSeed(seed), Effect.provide(FetchHttpClient.layer)),
    { ...NIGHTLY, timeout: 400_000 }
  )

describe("the tickets example", () => {
  testSellOut("in one process on SQLite", path.join(temporaryFolder(), "tickets.db"), 1)
  describe("with a database server", () => {
    testSellOut("in three processes on PostgreSQL", temporaryDatabase().url, 3)
  })

  browserTest.nightly(
    "the page of the tickets example marks only the user's own seats, and lists the orders",
    Effect.gen(function*() {
      const { processes } = yield* startExample(path.join(temporaryFolder(), "tickets.db"), 1, "1 hour")
      const [ada, bob] = [(yield* newPage).page, (yield* newPage).page]
      yield* browse(async () => {
        await Promise.all([ada.goto(`${processes[0]!.url}/?user=ada`), bob.goto(`${processes[0]!.url}/?user=bob`)])
        await ada.getByTitle("Seat 7", { exact: true }).click()
        await ada.getByText("hold: done").waitFor()
        await ada.locator(".held.mine").waitFor()
        await ada.getByRole("button", { name: "Buy" }).click()
        await ada.getByText("Seat 7: paid").waitFor()
        await bob.locator(`.sold[title="Seat 7"]`).waitFor()
        assert.strictEqual(await bob.locator(".mine, li").count(), 0)
      })
    })
  )
})

describe("the settings and the logins of the tickets example", async () => {
  const SETTINGS = { PORT: "0", PROVIDER_URL: `http://127.0.0.1:${await deadPort()}`, WEBHOOK_SECRET: "right" }
  const start = (file: string, settings: NodeJS.ProcessEnv) => {
    const env = { ...process.env, ...SETTINGS, ...settings }
    const child = fork(path.join(root, "examples", file), { cwd: temporaryFolder(), env, execArgv: [], silent: true })
    onTestFinished(() => void child.kill("SIGKILL"))
    return child
  }

  for (
    const [file, name, value, explanation] of [
      ["tickets/server.ts", "WEBHOOK_SECRET", undefined, "Set WEBHOOK_SECRET"],
      ["tickets/server.ts", "WEBHOOK_SECRET", "", "Set WEBHOOK_SECRET"],
      ["tickets/server.ts", "PROVIDER_URL", undefined, "PROVIDER_URL"],
      ["tickets/server.ts", "PROVIDER_URL", "", "PROVIDER_URL"],
      ["tickets/main.ts", "TICKETS_STORE", "", "names the store is empty"],
      ["agent/server.ts", "AGENT_STORE", "", "names the store is empty"]
    ] as const
  ) {
    it(`${file} refuses to start if ${name} is ${value === undefined ? "unset" : "empty"}`, NIGHTLY, async () => {
      const child = start(file, { [name]: value })
      const [output, [exitCode]] = await Promise.all([text(child.stderr!), once(child, "exit")])
      assert.include(output, explanation)
      assert.strictEqual(exitCode, 1)
    })
  }

  it("the tickets example lists orders only after a login, and accepts only reports with the secret", async () => {
    const [url] = await once(start("tickets/server.ts", { TICKETS_STORE: undefined, HOLD_TIME: "" }), "message")
    const post = (route: string, body: string, headers = {}) =>
      fetch(url + route, { method: "POST", body, headers: { "content-type": "application/json", ...headers } })
    const id = await (await post("/shows/hold/hamlet?user=ada", `{"seats":[1]}`)).json()
    await post("/shows/buy/hamlet?user=ada", JSON.stringify({ id, card: "good" }))
    const orders = (query: string) => fetch(`${url}/orders${query}`).then((r) => r.ok ? r.json() : r.status)
    assert.deepStrictEqual(
      await Promise.all(["?user=ada", "?user=bob", "?user=a+b", ""].map(orders)),
      [[{ show: "hamlet", id, seats: [1], status: "paying" }], [], 401, 401]
    )
    const forged = `{"token":"x","paid":true}`
    const reports = [{}, { secret: "" }, { secret: "wrong" }].map((headers) => post("/webhook", forged, headers))
    const odd = ["{", "null", `{"token":"x","paid":"false"}`, forged].map((body) =>
      post("/webhook", body, { secret: "right" })
    )
    const responses = await Promise.all([...reports, ...odd])
    assert.deepStrictEqual(responses.map(({ status }) => status), [401, 401, 401, 400, 400, 400, 400])
  })
})
