/**
 * A ticket shop. It runs a fake payment provider and the shop's processes, and restarts a process when it ends.
 *
 * ```sh
 * npm run example -- tickets                                          # one process on .data/tickets.db
 * TICKETS_STORE=postgres://localhost/app npm run example -- tickets   # three processes
 * ```
 *
 * The processes listen on `PORT` (default 3000) and the ports after it, or on free ports if it is 0. `HOLD_TIME` defaults to
 * "30 seconds".
 */
import { serve } from "@hono/node-server"
import { type ChildProcess, fork } from "node:child_process"
import { randomInt, randomUUID } from "node:crypto"
import { once } from "node:events"
import { makeProvider } from "./provider.ts"

const count = /^postgres(ql)?:/.test(process.env["TICKETS_STORE"] ?? "") ? 3 : 1
const port = Number(process.env["PORT"] || 3000)
const secret = randomUUID()
const children: Array<ChildProcess> = []
const urls: Array<string> = []
let isStopping = false

const stop = async (exitCode: number) => {
  if (isStopping) return
  isStopping = true
  await Promise.all(children.map((child) => child.kill() && once(child, "exit")))
  process.exit(exitCode)
}

const supervise = (index: number, provider: string): void => {
  const env = { ...process.env, PORT: `${port && port + index}`, PROVIDER_URL: provider, WEBHOOK_SECRET: secret }
  const child = children[index] = fork(new URL("server.ts", import.meta.url), { env })
  child.once("message", (url: string) => {
    urls[index] = url
    console.log(`process ${index + 1} serves ${url}; crash it with: kill -9 ${child.pid}`)
  })
  child.once("exit", (code, signal) => {
    console.log(`process ${index + 1} ended with ${signal ?? code}`)
    // A process that has never served has a wrong setting, which a restart does not repair.
    if (signal === null && urls[index] === undefined) return void stop(1)
    setTimeout(() => isStopping || supervise(index, provider), 500)
  })
}

const { fetch } = makeProvider(secret, () => `${urls[randomInt(count)]}/webhook`)
serve({ fetch, hostname: "127.0.0.1", port: 0 }, ({ port }) => {
  console.log(`the provider serves http://127.0.0.1:${port}`)
  for (let index = 0; index < count; index++) supervise(index, `http://127.0.0.1:${port}`)
})

await Promise.race([once(process, "SIGINT"), once(process, "SIGTERM")])
await stop(0)
