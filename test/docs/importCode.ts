/** Lets a test use the code of a guide, as the guide has it. */
import * as fs from "node:fs"
import * as path from "node:path"
import { pathToFileURL } from "node:url"
import { root } from "./documents.ts"

/** Returns the exports of `code`. Its temporary file lies inside the project, so that it can import the package. */
export const importCode = (name: string, code: string): Promise<any> => {
  const file = path.join(root, ".data", `${name}-${process.pid}.ts`)
  fs.mkdirSync(path.dirname(file), { recursive: true })
  fs.writeFileSync(file, code)
  return import(/* @vite-ignore */ pathToFileURL(file).href).finally(() => fs.rmSync(file))
}
