/**
 * An AI agent with a live page. This file runs two processes on one port, and replaces one that is killed.
 * `docs/how-to/agent.md` explains the example and its settings.
 *
 * ```sh
 * npm run example -- agent
 * ```
 */
import cluster from "node:cluster"
import { join } from "node:path"
import "./page/build.mjs"

// Each process accepts its own connections, so one that is frozen gets no new ones.
cluster.schedulingPolicy = cluster.SCHED_NONE
cluster.setupPrimary({ exec: join(import.meta.dirname, "server.ts") })

cluster.on("listening", ({ process: { pid } }, { port }) => {
  console.log(`process ${pid} serves http://127.0.0.1:${port}; crash it with: kill -9 ${pid}`)
})
cluster.on("exit", (_, code, signal) => {
  if (signal === null) process.exitCode = code
  else cluster.fork()
})

cluster.fork()
cluster.fork()
