/**
 * Tests malicious WebSocket clients. Invalid requests are not handled, no call is left waiting, and other clients are
 * still served.
 */
import { assert, describe, layer } from "@effect/vitest"
import { Effect, Fiber } from "effect"
import * as net from "node:net"
import { makeRandom } from "../../support/seed.ts"
import { until } from "../../support/until.ts"
import { Account, countWaiting, layerTestServer, LogLines, untilWaiting, Url } from "./support.ts"

const random = makeRandom()

const bearer = [["authorization", "Bearer token-of-ada"]]

const request = (id: string, tag: string, payload: object, headers: unknown = bearer) =>
  JSON.stringify({ _tag: "Request", id, tag, payload, headers })

/** Builds a masked client frame. */
const frame = (data: Buffer, opcode: number): Buffer => {
  const head = data.length < 126
    ? Buffer.from([0x80 | opcode, 0x80 | data.length])
    : Buffer.from([0x80 | opcode, 0x80 | 127, 0, 0, 0, 0, 0, 0, 0, 0])
  if (data.length >= 126) head.writeUInt32BE(data.length, 6)
  const mask = random.bytes(4)
  return Buffer.concat([head, mask, data.map((byte, at) => byte ^ mask[at % 4]!)])
}

const text = (data: string) => frame(Buffer.from(data), 1)

interface Connection {
  readonly socket: net.Socket
  readonly received: () => string
}

/** Opens a socket and upgrades it to a WebSocket. If `reads` is false, the socket stops reading after the handshake. */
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
          resume(Effect.succeed({ socket, received: () => received }))
        })
      })),
    ({ socket }) => Effect.sync(() => socket.destroy())
  )

/** Waits until the received data contains `wanted` or the socket has closed. */
const untilReceived = ({ received, socket }: Connection, wanted: string) =>
  until(Effect.sync(() => received().includes(wanted) || socket.closed), (is) => is)

/** Asserts that a request on a new connection succeeds. */
const assertOtherClientIsServed = Effect.scoped(Effect.gen(function*() {
  const other = yield* open()
  other.socket.write(text(`${request("1", "Account.Echo", { tuid: "other", payload: "still alive" })}\n`))
  yield* untilReceived(other, "still alive")
  assert.include(other.received(), "\"Success\"")
}))

const GARBAGE: ReadonlyArray<readonly [string, Buffer]> = [
  ["an empty frame", text("")],
  ["invalid JSON", text("{\n")],
  ["null", text("null\n")],
  ["an array", text("[]\n")],
  ["a number", text("1\n")],
  ["an object", text("{}\n")],
  ["a lone surrogate", text("\"\\ud800\"\n")],
  ["random bytes", frame(Buffer.from(random.bytes(1_000)), 2)],
  ["a text frame with invalid UTF-8", frame(Buffer.from([0xff, 0xfe, 0xfd, 0x0a]), 1)],
  ["a frame with a reserved opcode", frame(Buffer.from("x"), 7)],
  ["a frame without a mask", Buffer.from([0x81, 0x01, 0x78])],
  ["a malformed close frame", frame(Buffer.from([1]), 8)],
  ["deeply nested arrays", text(`${"[".repeat(100_000)}\n`)],
  [
    "an invalid request id",
    text(`${JSON.stringify({ _tag: "Request", id: {}, tag: "Account.Notes", payload: {}, headers: [] })}\n`)
  ],
  ["the tag __proto__", text(`${request("1", "__proto__", {})}\n`)],
  ["a message that is not exposed", text(`${request("1", "Account.Secret", { tuid: "a" })}\n`)],
  ["null headers", text(`${request("1", "Account.Notes", { tuid: "a" }, null)}\n`)],
  [
    "headers that are not strings",
    text(`${request("1", "Account.Notes", { tuid: "a" }, [["authorization", {}], [], 7])}\n`)
  ],
  [
    "a payload with __proto__",
    text(
      `${
        request("1", "Account.Put", {}).replace("{}", "{\"__proto__\":{\"tuid\":\"ws\",\"payload\":{\"note\":\"a\"}}}")
      }\n`
    )
  ],
  ["an interrupt for an unknown request", text("{\"_tag\":\"Interrupt\",\"requestId\":\"9\",\"interruptors\":[]}\n")],
  ["an Eof message", text("{\"_tag\":\"Eof\"}\n")]
]

layer(layerTestServer(), { excludeTestServices: true })("hostile WebSocket clients", (it) => {
  describe("malformed input", () => {
    for (const [name, bytes] of GARBAGE) {
      it.effect(`other clients are still served after a WebSocket client sends ${name}`, () =>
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
    it.effect("malformed WebSocket input is never handled as a message", () =>
      Effect.gen(function*() {
        const account = yield* Account.client({ tuid: ["account", "ws"] })
        assert.isUndefined(yield* account.state)
        assert.isUndefined(({} as Record<string, unknown>)["tuid"])
      }))
  })

  describe("a client that never reads", () => {
    it.effect("a WebSocket client that never reads blocks no other client and leaves no waiting call behind", () =>
      Effect.gen(function*() {
        const tuid = ["account", "stalled"]
        const long = "x".repeat(100_000)
        const stalledClient = yield* Effect.forkChild(Effect.scoped(Effect.gen(function*() {
          const { socket } = yield* open(false)
          // The responses exceed all buffers between the server and the client.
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

  describe("a truncated frame", () => {
    it.effect("no message is sent when a WebSocket closes in the middle of a frame", () =>
      Effect.gen(function*() {
        const whole = text(`${request("1", "Account.Put", { tuid: "cut", payload: { note: "a" } })}\n`)
        yield* Effect.scoped(
          Effect.flatMap(
            open(),
            ({ socket }) =>
              Effect.callback<void>((resume) =>
                void socket.write(whole.subarray(0, whole.length - 5), () => resume(Effect.void))
              )
          )
        )
        yield* assertOtherClientIsServed
        const account = yield* Account.client({ tuid: ["account", "cut"] })
        assert.isUndefined(yield* account.state)
      }))
  })

  it.effect("hostile WebSocket input causes no internal errors", () =>
    Effect.gen(function*() {
      assert.deepStrictEqual((yield* LogLines).filter((line) => line.includes("proxied request")), [])
    }))
})
