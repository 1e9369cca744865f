/** Compiles and runs the NestJS recipe with the real framework, which it installs beside the packed library. */
import { spawn } from "node:child_process"
import { once } from "node:events"
import * as fs from "node:fs"
import * as path from "node:path"
import { assert, beforeAll, describe, expect, it, onTestFinished } from "vitest"
import { runCommand } from "../../scripts/portable.mjs"
import { temporaryDatabase } from "../backend/postgres/sharedServer.ts"
import { freePort } from "../support/freePort.ts"
import { temporaryFolder } from "../support/temporary.ts"
import { markdownBlocks, read } from "./documents.ts"
import { makeClone } from "./examples/shell.ts"
import { fileName, write } from "./programs.ts"

const NEST = ["@nestjs/common@12.9.0", "@nestjs/core@12.9.0", "@nestjs/platform-express@12.9.0"]
const PACKAGES = [...NEST, "reflect-metadata", "rxjs", "pg@8", "typescript@6", "@types/node@26", "@types/express@5"]

const RECIPE = Object.fromEntries(
  markdownBlocks("docs/how-to/bullmq.md").flatMap((block) => fileName(block) ? [[fileName(block)!, block.code]] : [])
)

/** The compiler options and the `main.ts` of `nest new`. */
const COMPILER_OPTIONS = {
  module: "nodenext",
  target: "ES2023",
  types: ["node"],
  outDir: "dist",
  rootDir: "src",
  strict: true,
  declaration: true,
  isolatedModules: true,
  skipLibCheck: true,
  emitDecoratorMetadata: true,
  experimentalDecorators: true
}

/** The application. The mail to "slow" is in progress until the shutdown has begun, and then uses the runtime. */
const OTHER_FILES = {
  "tsconfig.json": JSON.stringify({ compilerOptions: COMPILER_OPTIONS }),
  "src/auth.ts": `
    import type { IncomingMessage } from "node:http"
    export const isOperator = async (request: IncomingMessage) => request.headers.cookie === "session=ada"`,
  "src/mailer.ts": `
    import { Injectable } from "@nestjs/common"
    import { Jobs } from "effect-dgen"
    import { once } from "node:events"
    @Injectable()
    export class Mailer {
      beforeSlowMail = async () => {}
      async send(to: string, _: { idempotencyKey: string; signal: AbortSignal }) {
        if (to === "nobody") throw new Jobs.PermanentFailure({ cause: new Error("no such mailbox") })
        if (to === "slow") {
          const stopping = once(process, "SIGTERM")
          console.log("mailer: started slow")
          await stopping
          await this.beforeSlowMail()
        }
        console.log("mailer: sent " + to)
      }
      onApplicationShutdown = () => console.log("mailer: closed")
    }`,
  "src/app.module.ts": `
    import { Body, Controller, Get, Module, Post } from "@nestjs/common"
    import { HttpAdapterHost } from "@nestjs/core"
    import { Dashboard } from "effect-dgen"
    import type { Express, Request } from "express"
    import { Mailer } from "./mailer.js"
    import { Mails, MailsService } from "./mails.service.js"
    import { Queues, QueuesModule } from "./queues.module.js"
    @Controller()
    class AppController {
      constructor(private mails: MailsService, private queues: Queues, private host: HttpAdapterHost, mailer: Mailer) {
        mailer.beforeSlowMail = async () => void await mails.welcome("later")
      }
      @Post("users") add(@Body("to") to: string) { return this.mails.welcome(to) }
      @Get("counts") counts() { return this.queues.dgen.jobs(Mails).counts() }
      // Nest has installed its body parsers by now, so this dashboard is behind express.json().
      onModuleInit() {
        const express = this.host.httpAdapter.getInstance<Express>()
        express.use("/admin/parsed", Dashboard.middleware<Request>(this.queues.dgen, {
          authorize: ({ request }) => request.get("cookie") === "session=ada" && "operation" in (request.body ?? { operation: 1 })
        }))
      }
    }
    @Module({ imports: [QueuesModule], controllers: [AppController], providers: [Mailer, MailsService] })
    export class AppModule {}`
}

const installed = temporaryFolder()
const cloneParent = temporaryFolder()
const env = { ...process.env, NODE_OPTIONS: undefined }
const PATIENTLY = { timeout: 120_000, interval: 200 }

const run = (folder: string, command: string, ...args: Array<string>) => {
  const { status, stderr, stdout } = runCommand(command, args, { cwd: folder, env, encoding: "utf8" })
  assert.strictEqual(status, 0, `${stdout}${stderr}`)
  return stdout
}

beforeAll(() => {
  write(path.join(installed, "package.json"), "{}")
  // Packing rewrites `dist` and the documents, which other tests may be using.
  run(makeClone(cloneParent), "npm", "pack", "--pack-destination", installed)
  const effect = `effect@${JSON.parse(read("node_modules/effect/package.json")).version}`
  const tarballs = fs.globSync("*.tgz", { cwd: installed })
  run(installed, "npm", "install", "--prefer-offline", "--no-audit", ...tarballs, effect, ...PACKAGES)
}, 600_000)

const serve = async (cwd: string, DATABASE_URL: string) => {
  const PORT = String(await freePort())
  const child = spawn(process.execPath, ["dist/main.js"], {
    cwd,
    env: { ...env, DATABASE_URL, PORT },
    stdio: ["ignore", "pipe", "inherit"]
  })
  let output = ""
  child.stdout.on("data", (data) => output += data)
  const closed = once(child, "close")
  const stop = (signal: NodeJS.Signals) => child.kill(signal) && closed
  onTestFinished(async () => void await stop("SIGKILL"))
  const request = (url: string, body?: object, headers = {}) =>
    fetch(new URL(url, `http://127.0.0.1:${PORT}`), {
      headers: { cookie: "session=ada", "content-type": "application/json", "x-effect-dgen": "dashboard", ...headers },
      ...body && { method: "POST", body: JSON.stringify(body) }
    })
  const counts = async () => (await request("/counts")).json()
  await expect.poll(counts, PATIENTLY).toHaveProperty("pending")
  return { counts, request, stop, mailerLog: () => output.match(/(?<=^mailer: ).*/gm) ?? [] }
}

it("the root installs no framework for the NestJS recipe", () => {
  expect(read("package-lock.json")).not.toMatch(/"node_modules\/(?:@nestjs\/|express")/)
})

describe.each(["module", "commonjs"])("in a NestJS project of the type %s", (type) => {
  const { url } = temporaryDatabase()
  const cwd = path.join(installed, type)

  it("the recipe runs jobs, serves the dashboard, finishes a job at a shutdown and passes deploy check", async () => {
    const files = { ...OTHER_FILES, ...RECIPE, "package.json": JSON.stringify({ type }) }
    for (const [name, code] of Object.entries(files)) write(path.join(cwd, name), code)
    run(cwd, process.execPath, "../node_modules/typescript/bin/tsc")

    const { counts, mailerLog, request, stop } = await serve(cwd, url)
    for (const to of ["ada", "ada"]) await request("/users", { to })
    for (const mount of ["/jobs", "/admin/parsed"]) {
      await request("/users", { to: "nobody" })
      await expect.poll(counts, PATIENTLY).toMatchObject({ finished: 1, dead: 1 })
      const page = await request(mount)
      expect(await page.text()).toContain(`src="app.js"`)
      expect(await (await request(`${mount}/app.js`)).text()).toBe(read("dist/dashboard/app.js"))
      const remove = async (headers?: object) => {
        const body = { operation: "jobs.remove", type: "mails", id: `["welcome","nobody"]` }
        return (await request(`${mount}/api/mutate`, body, headers)).status
      }
      expect([await remove({ cookie: "" }), await remove({ origin: "https://evil.example" })]).toEqual([401, 403])
      expect([await remove(), await counts()]).toMatchObject([200, { dead: 0 }])
    }

    await request("/users", { to: "slow" })
    await expect.poll(mailerLog, PATIENTLY).toContain("started slow")
    await stop("SIGTERM")
    expect(mailerLog().filter((line) => line !== "sent later")).toEqual([
      "sent ada",
      "started slow",
      "sent slow",
      "closed"
    ])

    const cli = "../node_modules/effect-dgen/dist/internal/tools/cli/main.js"
    const check = ["deploy", "check", "dist/check.js", "--complete", "--store", url, "--tenant", "app"]
    expect(run(cwd, process.execPath, cli, ...check)).toContain("no findings")

    const next = await serve(cwd, url)
    await expect.poll(next.counts, PATIENTLY).toMatchObject({ finished: 3, pending: 0, running: 0 })
    await next.stop("SIGTERM")
    expect([...mailerLog(), ...next.mailerLog()].filter((line) => line.startsWith("sent")).sort())
      .toEqual(["sent ada", "sent later", "sent slow"])
  }, 600_000)
})
