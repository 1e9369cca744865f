/**
 * Each cart is a virtual object of Restate. This process has the callers and the handlers. It does slightly less than the
 * other contenders: the retained journal stands for the event, and an outdated timer is ignored instead of cancelled.
 */
import * as restate from "@restatedev/restate-sdk"
import { randomInt, randomUUID } from "node:crypto"
import { once } from "node:events"
import * as http from "node:http"
import * as http2 from "node:http2"
import type { AddressInfo } from "node:net"
import * as path from "node:path"
import { text } from "node:stream/consumers"
import { setTimeout as sleep } from "node:timers/promises"
import { closedLoop, type Participant } from "../support/load.ts"
import { sum } from "../support/statistics.ts"
import { addItem, type CartState, EMPTY_CART, type Settings } from "./cart.ts"

const Cart = restate.object({
  name: "Cart",
  handlers: {
    add: async (context: restate.ObjectContext, id: string): Promise<void> => {
      const state = addItem(await context.get<CartState>("state") ?? EMPTY_CART, id)
      context.set("state", state)
      context.objectSendClient(Cart, context.key).abandon(state.added, restate.rpc.sendOpts({ delay: { hours: 1 } }))
    },
    abandon: async (context: restate.ObjectContext, added: number): Promise<void> => {
      const state = await context.get<CartState>("state")
      if (state?.added === added) context.set("state", { added, items: [] })
    }
  }
})

const agent = new http.Agent({ keepAlive: true })
const JSON_HEADERS = { "content-type": "application/json", accept: "application/json" }

/** Uses `node:http`, because Restate's client uses `fetch`, which would take more of the shared CPU. */
const post = async (socketPath: string, route: string, body: unknown, headers = {}): Promise<string> => {
  const request = http.request({
    agent,
    socketPath,
    path: route,
    method: "POST",
    headers: { ...JSON_HEADERS, ...headers }
  })
  const [response] = await once(request.end(JSON.stringify(body)), "response")
  const answer = await text(response)
  if (response.statusCode >= 300) throw new Error(`Restate answered ${response.statusCode}: ${answer}`)
  return answer
}

const retryWhileStarting = async (request: () => Promise<unknown>) => {
  while (!await request().then(() => true, () => false)) await sleep(100)
}

export const start = async (
  { callers, carts, sockets }: Settings & { readonly sockets: string }
): Promise<Participant> => {
  const [admin, ingress] = [path.join(sockets, "admin.sock"), path.join(sockets, "ingress.sock")]
  const endpoint = http2.createServer(restate.createEndpointHandler({ services: [Cart] }))
  await once(endpoint.listen(0, "127.0.0.1"), "listening")
  const uri = `http://127.0.0.1:${(endpoint.address() as AddressInfo).port}`
  await retryWhileStarting(() => post(admin, "/deployments", { uri }))
  await retryWhileStarting(() => post(ingress, "/Cart/0/abandon", 0))
  return {
    run: closedLoop(callers, () => {
      const id = randomUUID()
      return post(ingress, `/Cart/${randomInt(carts)}/add`, id, { "idempotency-key": id })
    }),
    countStored: async () => {
      const { rows } = JSON.parse(await post(admin, "/query", { query: "SELECT value_utf8 AS state FROM state" }))
      return { carts: sum(rows.map((row: { readonly state: string }) => JSON.parse(row.state).added)) }
    }
  }
}
