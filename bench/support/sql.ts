import { Client } from "pg"

/** Runs SQL on a connection of its own. Returns the first row of a single query. */
export const queryOnce = async (url: string, text: string): Promise<any> => {
  const client = new Client(url)
  await client.connect()
  try {
    return (await client.query(text)).rows?.[0]
  } finally {
    await client.end()
  }
}
