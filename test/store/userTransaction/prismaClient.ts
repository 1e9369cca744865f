/**
 * A Prisma client without models. `prisma generate` writes the same configuration, but its package downloads an engine
 * from outside npm when it is installed. The runtime is Prisma's own, and the method signatures are those it generates.
 */
import { PrismaPg } from "@prisma/adapter-pg"
import { getPrismaClient, type PrismaPromise } from "@prisma/client/runtime/client"

interface PrismaTransaction {
  $queryRawUnsafe<T = unknown>(query: string, ...values: Array<unknown>): PrismaPromise<T>
  $executeRawUnsafe(query: string, ...values: Array<unknown>): PrismaPromise<number>
}

interface PrismaClient {
  $transaction<A>(
    run: (tx: PrismaTransaction) => Promise<A>,
    options?: { timeout?: number; maxWait?: number }
  ): Promise<A>
  $disconnect(): Promise<void>
}

const COMPILER = "@prisma/client/runtime/query_compiler_fast_bg.postgresql"

export const makePrismaClient = (connectionString: string): PrismaClient => {
  const Client = getPrismaClient({
    previewFeatures: [],
    clientVersion: "7",
    engineVersion: "",
    activeProvider: "postgresql",
    inlineSchema: "datasource db {\n  provider = \"postgresql\"\n}\n",
    runtimeDataModel: { models: {}, enums: {}, types: {} },
    parameterizationSchema: { strings: [], graph: "AAAA" },
    compilerWasm: {
      getRuntime: () => import(/* @vite-ignore */ `${COMPILER}.mjs`),
      getQueryCompilerWasmModule: async () => {
        const { wasm } = await import(/* @vite-ignore */ `${COMPILER}.wasm-base64.mjs`)
        return new (globalThis as any).WebAssembly.Module(Buffer.from(wasm, "base64"))
      },
      importName: "./query_compiler_fast_bg.js"
    }
  })
  return new Client({ adapter: new PrismaPg({ connectionString }) }) as unknown as PrismaClient
}
