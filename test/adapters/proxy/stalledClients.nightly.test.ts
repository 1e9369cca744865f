/** Tests a real process whose clients stop reading: its memory, its other clients and its shutdown. */
import { assert, describe, it } from "@effect/vitest"
import { Effect } from "effect"
import { once } from "node:events"
import { connect, type Socket } from "node:net"
import { skipUnless } from "../../support/skipUnless.ts"
import { until } from "../../support/until.ts"
import { startRooms } from "./roomsProcess.ts"

type Kind = "events" | "textChanges"

const rpc = (kind: Kind, room: string, id = 1) =>
  `${JSON.stringify({ _tag: "Request", id: String(id), tag: `Room.${kind}`, payload: { tuid: room }, headers: [] })}\n`

const get = (kind: Kind, room: string) =>
  `GET ${kind === "events" ? `/events/${room}` : `/text/${room}/changes`} HTTP/1.1\r\nHost: test\r\n\r\n`

const post = (path: string, body: string) =>
  `POST ${path} HTTP/1.1\r\nHost: test\r\nContent-Length: ${body.length}\r\n\r\n${body}`

const UPGRADE = "GET /ws HTTP/1.1\r\nHost: test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" +
  "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\n\r\n"

/** A short text frame whose mask is zero. */
const frame = (text: string) => Buffer.concat([Buffer.of(0x81, 0x80 | text.length, 0, 0, 0, 0), Buffer.from(text)])

/** Each sends its requests on a socket. The WebSocket acknowledges chunks without having read them. */
const CLIENTS = {
  "HTTP": (socket, kind, room) => socket.write(get(kind, room)),
  "pipelined HTTP": (socket, kind, room) => socket.write(get("textChanges", "ticker") + get(kind, room)),
  "RPC over HTTP": (socket, kind, room) => socket.write(post("/rpc", rpc(kind, room))),
  "unframed RPC": (socket, kind, room) => socket.write(post("/unframed", rpc(kind, room))),
  "WebSocket": (socket, kind, room) => {
    socket.write(Buffer.concat([Buffer.from(UPGRADE), frame(rpc(kind, room))]))
    const timer = setInterval(() => socket.write(frame(`{"_tag":"Ack","requestId":"1"}\n`)), 20)
    socket.once("close", () => clearInterval(timer))
  }
} satisfies Record<string, (socket: Socket, kind: Kind, room: string) => unknown>

const open = (url: string, client: keyof typeof CLIENTS, kind: Kind, room: string) =>
  Effect.acquireRelease(
    Effect.sync(() => {
      const socket = connect(Number(new URL(url).port), "127.0.0.1").on("error", () => {})
      CLIENTS[client](socket, kind, room)
      return socket
    }),
    (socket) => Effect.sync(() => socket.destroy())
  )

/** Opens a client that reads. Returns an effect that tells whether it has received `wanted`. */
const openReader = (url: string, client: keyof typeof CLIENTS, kind: Kind, room: string, wanted: string) =>
  Effect.map(open(url, client, kind, room), (socket) => {
    let [tail, isFound] = ["", false]
    socket.on("data", (data) => {
      tail = tail.slice(-wanted.length) + data.toString("latin1")
      isFound ||= tail.includes(wanted)
    })
    return Effect.sync(() => isFound)
  })

const COUNT = 60

const ALL_CLIENTS = Object.keys(CLIENTS) as Array<keyof typeof CLIENTS>

/**
 * `maxGrowth` allows for the cache of pages, and for the copies that a transport makes of the default budget. Without the
 * budget, each client would hold at least one large value, which makes 120 MB.
 */
const LOADS = [
  { kind: "events", count: 200, length: 40_000, maxGrowth: 60_000_000, clients: ALL_CLIENTS },
  { kind: "events", count: 4, length: 2_000_000, maxGrowth: 96_000_000, clients: ["RPC over HTTP"] },
  { kind: "textChanges", count: 6, length: 2_000_000, maxGrowth: 96_000_000, clients: ["HTTP", "WebSocket"] }
] as const

describe("clients that stop reading", () => {
  for (const { clients, count, kind, length, maxGrowth } of LOADS) {
    for (const client of clients) {
      it.live(
        `stalled clients of ${kind} of ${length} bytes over ${client} stay within the budget, and another is served`,
        () =>
          Effect.gen(function*() {
            const { memory, post, url } = yield* startRooms()
            if (kind === "events") yield* post(`/fill/a/${count}/${length}`)
            // The log in the memory store grows with each state.
            const before = (yield* memory) + (kind === "events" ? 0 : count * length)
            yield* Effect.replicateEffect(open(url, client, kind, "a"), COUNT)
            let peak = 0
            const sample = Effect.map(memory, (bytes) => peak = Math.max(peak, bytes))
            // A subscription skips the values that it was too slow for, and the kernel's buffers take the first few
            // megabytes. The clients therefore stall only if each change waits until the previous one has been served.
            const say = Effect.fnUntraced(function*(text: string) {
              yield* post(`/say/a/${text}/${length}`)
              const hasText = yield* openReader(url, "HTTP", kind, "a", text)
              yield* until(Effect.andThen(sample, hasText), (is) => is)
            }, Effect.scoped)
            for (let n = 0; n < 6; n++) {
              yield* post(`/say/ticker/${n}/0`)
              yield* kind === "events" ? sample : say(`change-${n}`)
            }
            yield* say("the-end")
            assert.isBelow(peak - before, maxGrowth)
          })
      )
    }
  }
})

describe("clients that are up to date", () => {
  it.live("idle subscriptions do not retain the values and events that they have sent", () =>
    Effect.gen(function*() {
      const { memory, post, url } = yield* startRooms()
      yield* post("/say/a/first/1000000")
      const before = yield* memory
      for (const client of ["HTTP", "RPC over HTTP", "WebSocket"] as const) {
        for (const kind of ["events", "textChanges"] as const) {
          const readers = yield* Effect.replicateEffect(openReader(url, client, kind, "a", `   "`), 20)
          yield* until(Effect.all(readers), (all) => all.every(Boolean))
        }
      }
      assert.isBelow((yield* memory) - before, 20_000_000)
    }))
})

describe("shutting down with open streams", () => {
  for (const order of ["store first", "listener first", "merged"] as const) {
    it.live(`SIGTERM ends idle and stalled streams without the graceful timeout, with layers ${order}`, () =>
      Effect.gen(function*() {
        skipUnless("signals")
        const { child, post, url } = yield* startRooms(order)
        yield* Effect.forEach(["/say/a/first/0", "/fill/large/20/1000000"], post)
        for (const client of ["HTTP", "RPC over HTTP", "WebSocket"] as const) {
          yield* open(url, client, "events", "large")
          for (const kind of ["events", "textChanges"] as const) {
            yield* until(yield* openReader(url, client, kind, "a", "first"), (is) => is)
          }
        }
        const response = yield* Effect.promise(() => fetch(`${url}/events/a`))
        child.kill("SIGTERM")
        const [text] = yield* Effect.promise(() => Promise.all([response.text(), once(child, "exit")]))
        assert.notInclude(text, "failure")
      }))
  }
})
