// The processes of screens.cjs and tickets.cjs: a development server, a second gateway with the same CA, and their dashboards.
'use strict';

const assert = require('node:assert/strict');
const { execFile, spawn } = require('node:child_process');
const { once } = require('node:events');
const fs = require('node:fs');
const http2 = require('node:http2');
const https = require('node:https');
const path = require('node:path');
const { text } = require('node:stream/consumers');
const { promisify } = require('node:util');
const { until } = require('./harness.cjs');

/** @typedef {{ address: string, kill: () => Promise<unknown> }} Running */

/** @type {{ sluice: string, dir: string, ports: [number, number, number, number, number, number, number] }} */
const settings = JSON.parse(process.argv[2] ?? '');
const [api, etcd, admin, dashboardPort, secondApi, secondEtcd, secondAdmin] = settings.ports;
const DEV = { api, admin };
const SECOND = { api: secondApi, admin: secondAdmin };
/** Without the settings of whoever runs the tests. */
const OPTIONS = { cwd: settings.dir, env: { HOME: settings.dir } };
/** The development server issues this certificate without a group, so it can stand for a colleague. */
const READER = 'etcd-client';

/** @param {string} name */
const file = (name) => path.join(settings.dir, name);

/** Flags for the admin APIs of these gateways. @param {{ admin: number }[]} gateways @param {string} [user] */
function connection(gateways, user = 'admin') {
  const servers = gateways.map((it) => `https://127.0.0.1:${it.admin}`).join();
  return `--server ${servers} --certificate-authority .sluice/pki/ca.crt --client-certificate .sluice/pki/${user}.crt --client-key .sluice/pki/${user}.key`;
}

/** The output of a command. That of `status` counts also if something needs attention. @param {string} line @param {{ admin: number }} [gateway] */
async function sluice(line, gateway = DEV) {
  const run = promisify(execFile)(settings.sluice, `${line} ${connection([gateway])}`.split(' '), OPTIONS);
  return (await (line.startsWith('status') ? run.catch((error) => error) : run)).stdout;
}

/** @param {string} line @param {{ admin: number }} [gateway] */
async function json(line, gateway) {
  return JSON.parse(await sluice(`${line} -o json`, gateway));
}

/** Starts a process that ends with this script. @param {string} line @param {RegExp} greeting Its group is the address. @returns {Promise<Running>} */
async function start(line, greeting) {
  const child = spawn(settings.sluice, line.split(' '), OPTIONS);
  process.on('exit', () => child.kill('SIGKILL'));
  let output = '';
  for (const stream of [child.stdout, child.stderr]) stream.on('data', (chunk) => (output += chunk));
  await until(`sluice ${line.split(' --', 1)} has started`, () => {
    assert.equal(child.exitCode, null, output);
    return greeting.test(output);
  });
  const kill = () => {
    child.kill('SIGKILL');
    return once(child, 'exit');
  };
  return { address: output.match(greeting)?.[1] ?? '', kill };
}

/** As `make run` does. */
function startDev() {
  const ports = `--api-port ${api} --etcd-port ${etcd} --admin-port ${admin} --dashboard-port ${dashboardPort}`;
  return start(`run --dev --apiservers 2 ${ports}`, /dashboard: +(\S+)\n/);
}

/** The development server on the files of its last run, with the read-only role. */
async function startDevWithReader() {
  const config = fs.readFileSync(file('.sluice/sluice.yaml'), 'utf8');
  fs.writeFileSync(file('reader.yaml'), config.replace('admin:\n', `$&  readOnlyUsers: [${READER}]\n`));
  return startConfig('reader.yaml', DEV);
}

/** @param {string} name @param {{ admin: number }} gateway */
async function startConfig(name, gateway) {
  const running = await start(`run --config ${name}`, /(?:)/);
  await until(`the gateway of ${name} is ready`, async () => (await send(gateway.admin, 'GET', '/readyz').catch(() => null))?.status === 200);
  return running;
}

/** It has a small quota and the read-only role, and logs to standard output. */
async function startSecond() {
  const ca = '.sluice/pki/ca.crt';
  const tls = { certFile: '.sluice/pki/server.crt', keyFile: '.sluice/pki/server.key', clientCAFile: ca };
  fs.mkdirSync(file('rules'), { recursive: true });
  fs.writeFileSync(file('second.yaml'), JSON.stringify({
    apiVersion: 'sluice.io/v1alpha1',
    kind: 'GatewayConfig',
    listen: { address: `127.0.0.1:${secondApi}`, tls },
    admin: { address: `127.0.0.1:${secondAdmin}`, tls, readOnlyUsers: [READER] },
    metastore: { dataDir: 'data', quotaBytes: '20Mi', etcd: { address: `127.0.0.1:${secondEtcd}`, insecureLoopback: true } },
    api: { default: true, clientCAFile: ca },
    rulesDir: 'rules',
    audit: { path: '-' },
  }));
  return startConfig('second.yaml', SECOND);
}

/** @param {{ admin: number }[]} gateways @param {string} [user] */
function startDashboard(gateways, user) {
  return start(`dashboard ${connection(gateways, user)}`, /Dashboard: (\S+)\n/);
}

/** @type {https.Agent | undefined} */
let agent;

/**
 * A request of the administrator.
 * @param {number} port @param {string} method @param {string} uri @param {object} [body] @param {Record<string, string>} [more] Headers.
 * @returns {Promise<{ status?: number, text: string }>}
 */
async function send(port, method, uri, body, more) {
  const read = (/** @type {string} */ name) => fs.readFileSync(file(`.sluice/pki/${name}`));
  agent ??= new https.Agent({ ca: read('ca.crt'), cert: read('admin.crt'), key: read('admin.key'), keepAlive: true });
  const headers = { 'content-type': 'application/json', ...more };
  const request = https.request({ host: '127.0.0.1', port, method, path: uri, agent, headers });
  const [response] = await once(request.end(body && JSON.stringify(body)), 'response');
  return { status: response.statusCode, text: await text(response) };
}

/** Compacts the second gateway's store through its etcd API. @param {number} revision It must fit two bytes of a protobuf varint. */
async function compact(revision) {
  assert(revision < 2 ** 14);
  const request = [0x08, 0x80 | (revision & 0x7f), revision >> 7];
  const session = http2.connect(`http://127.0.0.1:${secondEtcd}`);
  const stream = session.request({ ':method': 'POST', ':path': '/etcdserverpb.KV/Compact', 'content-type': 'application/grpc', te: 'trailers' });
  await text(stream.end(Buffer.from([0, 0, 0, 0, request.length, ...request])));
  session.close();
}

module.exports = { DEV, READER, SECOND, compact, file, json, send, sluice, startDashboard, startDev, startDevWithReader, startSecond };
