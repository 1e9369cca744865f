/** What strangers do with a WebSocket: nothing of it is handled, nothing goes on waiting, and the others are answered. */
import { assert, describe, layer } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import * as crypto from "node:crypto"
import * as net from "node:net"
import { until } from "../support/until.ts"
import { Account, LogLines, layerTestServer, untilWaiting, Url, countWaiting } from "./support.ts"

const bearer = [["authorization", "Bearer token-of-ada"]]

const request = (id: string, tag: string, payload: object, headers: unknown = bearer) =>
  JSON.stringify({ _tag: "Request", id, tag, payload, headers })

/** A frame as a client masks it. */
const frame = (data: Buffer, opcode: number): Buffer => {
  const head = data.length < 126
    ? Buffer.from([0x80 | opcode, 0x80 | data.length])
    : Buffer.from([0x80 | opcode, 0x80 | 127, 0, 0, 0, 0, 0, 0, 0, 0])
  if (data.length >= 126) head.writeUInt32BE(data.length, 6)
  const mask = crypto.randomBytes(4)
  return Buffer.concat([head, mask, data.map((byte, at) => byte ^ mask[at % 4]!)])
}

const text = (data: string) => frame(Buffer.from(data), 1)

interface Connection {
  readonly socket: net.Socket
  readonly received: () => string
}

/** A socket that has become a WebSocket. With `reads: false` it takes nothing that comes after. */
const open = (reads = true) =>
  Effect.acquireRelease(
    Effect.flatMap(Url, (url) =>
      Effect.callback<Connection>((resume) => {
        const { hostname, port } = new URL(url)
        const socket = net.connect(Number(port), hostname, () =>
          socket.write(
            "GET /ws HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n" +
              "Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: MDEyMzQ1Njc4OWFiY2RlZg==\r\n\r\n"
          ))
        let received = ""
        socket.on("error", () => {})
        socket.on("data", (chunk) => {
          received += chunk.toString("latin1")
          if (!received.includes("\r\n\r\n")) return
          if (!reads) socket.pause()
          resume(Effect.succeed({ socket, said: () => received }))
        })
      })),
    ({ socket }) => Effect.sync(() => socket.destroy())
  )

/** Waits until what was said has a text, or the socket has closed. */
const untilReceived = ({ received, socket }: Connection, wanted: string) =>
  until(Effect.sync(() => received().includes(wanted) || socket.closed), (is) => is)

/** Somebody else, who asks for something and gets it. */
const assertOtherClientIsServed = Effect.scoped(Effect.gen(function*() {
  const other = yield* open()
  other.socket.write(text(`${request("1", "Account.Echo", { tuid: "other", payload: "it lives" })}\n`))
  yield* untilReceived(other, "it lives")
  assert.include(other.received(), "\"Success\"")
}))

const GARBAGE: ReadonlyArray<readonly [string, Buffer]> = [
  ["nothing", text("")],
  ["no JSON", text("{\n")],
  ["null", text("null\n")],
  ["an array", text("[]\n")],
  ["a number", text("1\n")],
  ["an object", text("{}\n")],
  ["half a pair", text("\"\\ud800\"\n")],
  ["bytes", frame(crypto.randomBytes(1_000), 2)],
  ["bytes that are no text", frame(Buffer.from([0xff, 0xfe, 0xfd, 0x0a]), 1)],
  ["a frame of no kind", frame(Buffer.from("x"), 7)],
  ["a frame without a mask", Buffer.from([0x81, 0x01, 0x78])],
  ["a close that is none", frame(Buffer.from([1]), 8)],
  ["a stack of arrays", text(`${"[".repeat(100_000)}\n`)],
  [
    "an id that is none",
    text(`${JSON.stringify({ _tag: "Request", id: {}, tag: "Account.Notes", payload: {}, headers: [] })}\n`)
  ],
  ["a tag of an object's own", text(`${request("1", "__proto__", {})}\n`)],
  ["a message that is not shown", text(`${request("1", "Account.Secret", { tuid: "a" })}\n`)],
  ["headers that are none", text(`${request("1", "Account.Notes", { tuid: "a" }, null)}\n`)],
  ["headers of no texts", text(`${request("1", "Account.Notes", { tuid: "a" }, [["authorization", {}], [], 7])}\n`)],
  [
    "a payload with __proto__",
    text(
      `${
        request("1", "Account.Put", {}).replace("{}", "{\"__proto__\":{\"tuid\":\"ws\",\"payload\":{\"note\":\"a\"}}}")
      }\n`
    )
  ],
  ["an interrupt of nobody", text("{\"_tag\":\"Interrupt\",\"requestId\":\"9\",\"interruptors\":[]}\n")],
  ["an end", text("{\"_tag\":\"Eof\"}\n")]
]

layer(layerTestServer(), { excludeTestServices: true })("a WebSocket", (it) => {
  describe("on which comes what is no request", () => {
    for (const [name, bytes] of GARBAGE) {
      it.effect(`${name}: the others are answered`, () =>
        Effect.gen(function*() {
          const attacker = yield* open()
          attacker.socket.write(bytes)
          yield* assertOtherClientIsServed
          attacker.socket.write(bytes)
          yield* assertOtherClientIsServed
          assert.notInclude(attacker.received(), "secret")
          assert.notInclude(attacker.received(), "node_modules")
          assert.notInclude(attacker.received(), "/src/")
        }).pipe(Effect.scoped))
    }
    it.effect("nothing was handled", () =>
      Effect.gen(function*() {
        const account = yield* Account.client({ tuid: ["account", "ws"] })
        assert.isUndefined(yield* account.state)
        assert.isUndefined(({} as Record<string, unknown>)["tuid"])
      }))
  })

  describe("that is never read", () => {
    it.effect("holds up nobody else, and leaves nothing when it goes", () =>
      Effect.gen(function*() {
        const tuid = ["account", "stalled"]
        const long = "x".repeat(100_000)
        const stalledClient = yield* Effect.forkChild(Effect.scoped(Effect.gen(function*() {
          const { socket } = yield* open(false)
          // more answers than any buffer between the two takes
          for (let n = 0; n < 100; n++) {
            socket.write(text(`${request(`${n}`, "Account.Echo", { tuid: "stalled", payload: long })}\n`))
          }
          for (let n = 0; n < 5; n++) socket.write(text(`${request(`w${n}`, "Account.Wait", { tuid: "stalled" })}\n`))
          return yield* Effect.never
        })))
        yield* untilWaiting(tuid, 5)
        yield* assertOtherClientIsServed
        yield* Fiber.interrupt(stalledClient)
        yield* untilWaiting(tuid, 0)
        assert.deepStrictEqual(yield* countWaiting(tuid), { calls: 0, rows: 0 })
      }))
  })

  describe("that closes in the middle of a frame", () => {
    it.effect("has sent nothing", () =>
      Effect.gen(function*() {
        const whole = text(`${request("1", "Account.Put", { tuid: "cut", payload: { note: "a" } })}\n`)
        yield* Effect.scoped(Effect.flatMap(open(), ({ socket }) =>
          Effect.callback<void>((resume) =>
            void socket.write(whole.subarray(0, whole.length - 5), () =>
              resume(Effect.void))
          )))
        yield* assertOtherClientIsServed
        const account = yield* Account.client({ tuid: ["account", "cut"] })
        assert.isUndefined(yield* account.state)
      }))
  })

  it.effect("has seen nothing of the inside", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual((yield* LogLines).filter((line) => line.includes("proxied message")), [])
    }))
})
