import { assert, it } from "@effect/vitest"
import { Effect } from "effect"
import { once } from "node:events"
import * as net from "node:net"
import { yieldToScheduler } from "../../../src/internal/base/scheduling/scheduler.ts"

const CONNECTIONS = 100

it("a busy process accepts many connections between two time slices", async () => {
  const counts = { accepted: 0, slices: 0 }
  const server = net.createServer((socket) => {
    counts.accepted++
    socket.end()
  })
  await once(server.listen(0, "127.0.0.1"), "listening")
  for (let n = 0; n < CONNECTIONS; n++) net.connect((server.address() as net.AddressInfo).port, "127.0.0.1")
  const useSlice = Effect.map(yieldToScheduler, () => {
    counts.slices++
    for (const endMillis = performance.now() + 50; performance.now() < endMillis;);
  })
  await Effect.runPromise(Effect.repeat(useSlice, { until: () => counts.accepted === CONNECTIONS }))
  await once(server.close(), "close")
  assert.isBelow(counts.slices, CONNECTIONS / 2)
})
