import { afterAll } from "vitest"

/** Makes `process.platform` report another platform until the tests of the file have run. */
export const pretendPlatform = (value: NodeJS.Platform): void => {
  const actual = process.platform
  Object.defineProperty(process, "platform", { value })
  afterAll(() => void Object.defineProperty(process, "platform", { value: actual }))
}
